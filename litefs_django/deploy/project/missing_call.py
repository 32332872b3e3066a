"""The refusal of a litefs_settings.py that does not call configure_machine(), with the lines that it needs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from litefs_django._litefs.config.validators import redacted
from litefs_django.deploy import node_settings
from litefs_django.deploy.errors import DeployError

_KEY_VARIABLE = re.compile(r"""^SECRET_KEY = os\.environ\[["'](\w+)["']\]""", re.MULTILINE)


def as_missing_call(path: Path, text: str, values: Mapping[str, Any]) -> DeployError:
    """Return the error for a file with this text and these settings."""
    lines = "".join(f"\n\t    {line}" for line in _new_lines(text, values))
    return DeployError(
        f"{path} does not call configure_machine(). Keep everything up to the end of LITEFS_DEPLOY. Replace the "
        f"generated lines below it by these, and write your own settings after them:{lines}"
    )


def _new_lines(text: str, values: Mapping[str, Any]) -> Iterator[str]:
    # With another file name, the site would start with an empty database.
    names = {
        alias: Path(database["NAME"]).name
        for alias, database in values.get("DATABASES", {}).items()
        if database.get("ENGINE") == node_settings.ENGINE
    }
    yield f"from {node_settings.__name__} import configure_machine"
    yield f"configure_machine(globals(), databases={json.dumps(names, ensure_ascii=False)})"
    for variable in _KEY_VARIABLE.findall(text):
        if variable != "SECRET_KEY":
            yield f'SECRET_KEY = os.environ["{variable}"]'
    litefs = values["LITEFS"]
    if litefs.get("BIND_ADDRESS") == "::":
        yield 'LITEFS["BIND_ADDRESS"] = "::"'
    if backup := litefs.get("BACKUP"):
        yield f'LITEFS["BACKUP"] = {json.dumps(redacted(backup))}'
    if (litefs.get("ALERTS") or {}).get("MAIL_ADMINS"):
        yield 'LITEFS["ALERTS"]["MAIL_ADMINS"] = True'
