"""The one way in which checks, deploys and local nodes look into a site's settings."""

from pathlib import Path
from typing import Any

import pytest
from django.utils.functional import SimpleLazyObject

from litefs_django.conf.plain_values import as_plain, find_texts


def test_texts_have_their_places() -> None:
    value = {"files": (Path("/a"), {"/b"}), "count": 1, "lazy": SimpleLazyObject(pytest.fail)}
    assert dict(find_texts("X", as_plain(value))) == {
        'X["files"][0]': "/a",
        'X["files"][1][0]': "/b",
        'X["lazy"]': "<SimpleLazyObject>",
    }


def test_a_value_that_contains_itself() -> None:
    value: list[Any] = ["/a"]
    value.append(value)
    assert {text for _, text in find_texts("X", as_plain(value))} == {"/a", "<list>"}
