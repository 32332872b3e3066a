import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from litefs_django.deploy.common.tracebacks import shorten

CODE = """
import json
try:
    json.loads("")
except ValueError as error:
    raise RuntimeError("no prices") from error
"""


@pytest.mark.parametrize("margin", ["", "    "])
def test_each_exception_once_with_the_sites_line(tmp_path: Path, margin: str) -> None:
    (script := tmp_path / "views.py").write_text(CODE)
    traceback = indent(subprocess.run([sys.executable, script], capture_output=True, text=True).stderr, margin)
    assert shorten(f"Log of web1:\n{traceback * 3}The trial has failed.").splitlines() == [
        "Log of web1:",
        f'  File "{script}", line 4, in <module>',
        '    json.loads("")',
        "json.decoder.JSONDecodeError: Expecting value: line 1 column 1 (char 0)",
        f'  File "{script}", line 6, in <module>',
        '    raise RuntimeError("no prices") from error',
        "RuntimeError: no prices",
        "",
        "The trial has failed.",
    ]


def test_other_text_stays() -> None:
    assert shorten(text := 'One.\n\n\n  File "a"\nTwo.') == text
