import sys
import weakref
from unittest.mock import patch

import pytest
from django.core.management.base import BaseCommand
from django.db import connections

from litefs_django.conf.settings import Node
from litefs_django.db.command_note import add_command_note, format_note
from litefs_django.exceptions import NotPrimaryError

THIS, PRIMARY = Node(name="web2", address="10.0.0.2"), Node(name="web1", address="10.0.0.1")
CANNOT_WRITE = "Node 'web2' is a replica and cannot write. Run this command"


@pytest.fixture(autouse=True)
def plain_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)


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
    assert format_note(THIS, PRIMARY, arguments) == f"{CANNOT_WRITE} on the primary, 'web1' (10.0.0.1): {command}"


def test_nodes_on_one_machine() -> None:
    """On this machine, the command as it was typed runs on the replica again."""
    primary = Node(name="web1", address=THIS.address)
    note = format_note(THIS, primary, ["manage.py", "x"])
    assert note == f"{CANNOT_WRITE} with the settings of the primary, 'web1': python manage.py x"


class Command(BaseCommand):
    requires_system_checks = []

    def __init__(self, error: NotPrimaryError) -> None:
        super().__init__()
        self.error = error

    def handle(self, **options: object) -> None:
        add_command_note(self.error)


@pytest.mark.parametrize(("primary", "notes"), [(PRIMARY, 1), (None, 0)])
def test_only_a_command_gets_a_note(primary: Node | None, notes: int) -> None:
    error = NotPrimaryError("It cannot be written.", "default", THIS, primary)
    add_command_note(error)
    assert not hasattr(error, "__notes__")
    with patch.object(connections, "close_all"):
        Command(error).run_from_argv(["manage.py", "x"])
    assert len(getattr(error, "__notes__", ())) == notes


@pytest.mark.parametrize(
    ("primary", "options", "is_other_error", "line_count"),
    [(PRIMARY, [], False, 2), (None, [], False, 1), (PRIMARY, ["--traceback"], False, None), (PRIMARY, [], True, None)],
)
def test_only_this_error_has_no_traceback(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    primary: Node | None,
    options: list[str],
    is_other_error: bool,
    line_count: int | None,
) -> None:
    monkeypatch.setattr(sys, "argv", ["manage.py", "x", *options])
    refusal = NotPrimaryError("It cannot be written.", "default", THIS, primary)
    with patch.object(connections, "close_all"):
        Command(refusal).run_from_argv(sys.argv)
    with pytest.raises((KeyError, NotPrimaryError)) as caught:
        raise KeyError if is_other_error else refusal from ValueError("the cause")
    sys.excepthook(caught.type, caught.value, caught.tb)
    printed = capsys.readouterr().err
    if line_count is None:
        assert "Traceback" in printed
        assert "the cause" in printed
    else:
        assert len(printed.splitlines()) == line_count
        assert "NotPrimaryError: It cannot be written." in printed


def test_the_callers_variables_are_freed_at_once() -> None:
    """An open cursor among them would block replication."""

    def call() -> weakref.ref[set[int]]:
        variable: set[int] = set()
        add_command_note(NotPrimaryError("It cannot be written.", "default", THIS, None))
        return weakref.ref(variable)

    assert call()() is None
