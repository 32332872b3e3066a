from typing import Any

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.system.errors import SettingProblem, SettingsError

TWO_NODES: dict[str, Any] = {
    "NODE": "a",
    "NODES": {"a": {"ADDRESS": "10.0.0.1"}, "b": {"ADDRESS": "10.0.0.2"}},
    "PRIMARY": "a",
    "SECRET": "x" * 32,
}


def problems(raw: object, databases: dict[str, object] | None = None) -> tuple[SettingProblem, ...]:
    """Return what is wrong with these settings."""
    with pytest.raises(SettingsError) as error:
        parse_settings(raw, databases or {})
    return error.value.problems


def only(found: tuple[SettingProblem, ...]) -> SettingProblem:
    (problem,) = found
    return problem
