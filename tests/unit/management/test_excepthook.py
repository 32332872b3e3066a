from __future__ import annotations

import sys

import pytest

from litefs_django._litefs.config.settings import Node
from litefs_django.exceptions import NotPrimaryError
from litefs_django.management.excepthook import format_error, install_excepthook

THIS, PRIMARY = Node(name="web2", address="10.0.0.2"), Node(name="web1", address="10.0.0.1")


def refused(primary: Node | None = PRIMARY) -> NotPrimaryError:
    return NotPrimaryError("It cannot be written.", "default", THIS, primary)


@pytest.mark.parametrize(
    ("arguments", "command"),
    [
        (["manage.py", "createsuperuser"], "python manage.py createsuperuser"),
        (["/srv/site/manage.py", "loaddata", "a b.json"], "python manage.py loaddata 'a b.json'"),
        (["/lib/django/__main__.py", "flush"], "python -m django flush"),
        (["/lib/pretix/__main__.py", "runperiodic"], "python -m pretix runperiodic"),
        (["/usr/bin/django-admin", "clearsessions"], "django-admin clearsessions"),
    ],
)
def test_names_the_command_to_run_on_the_primary(arguments: list[str], command: str) -> None:
    assert format_error(refused(), arguments) == (
        f"Node 'web2' is a replica and cannot write. Run this command on the primary, 'web1' (10.0.0.1): {command}"
    )


def test_nodes_on_one_machine() -> None:
    """On this machine, the command as it was typed runs on the replica again."""
    primary = Node(name="web1", address=THIS.address)
    assert format_error(refused(primary), ["manage.py", "x"]) == (
        "Node 'web2' is a replica and cannot write. Run this command with the settings of the primary, 'web1': "
        "python manage.py x"
    )


def test_no_primary() -> None:
    assert format_error(refused(None), ["manage.py", "x"]) == "It cannot be written. Nothing was written."


def test_other_errors_keep_their_traceback(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    seen: list[BaseException] = []
    monkeypatch.setattr(sys, "excepthook", lambda kind, error, trace: seen.append(error))
    monkeypatch.setattr(sys, "argv", ["manage.py", "x"])
    install_excepthook()
    install_excepthook()
    other, wrapped = ValueError("x"), ValueError("y")
    wrapped.__cause__ = refused()
    for error in (other, wrapped, refused()):
        sys.excepthook(type(error), error, None)
    assert seen == [other]
    assert capsys.readouterr().err.count("(10.0.0.1): python manage.py x\n") == 2
    monkeypatch.setattr(sys, "argv", ["manage.py", "x", "--traceback"])
    sys.excepthook(ValueError, wrapped, None)
    assert seen == [other, wrapped]
