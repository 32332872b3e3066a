"""The packages are fakes here. tests/system/third_party has the real gevent."""

import sys
from types import SimpleNamespace

import pytest

from litefs_django.system.file_lock import has_green_threads


@pytest.mark.parametrize(
    ("module", "function"), [("gevent.monkey", "is_module_patched"), ("eventlet.patcher", "is_monkey_patched")]
)
def test_an_import_is_not_enough(monkeypatch: pytest.MonkeyPatch, module: str, function: str) -> None:
    patched: set[str] = set()
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**{function: patched.__contains__}))
    assert not has_green_threads()
    patched.add("time")
    assert has_green_threads()
