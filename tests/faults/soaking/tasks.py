"""The program of a `Worker`. It runs the task in each line of stdin, and prints the result. Both are JSON.

It never closes its connections. Before the step at which a fault can aim, a task prints `null`, and waits for a line.
"""

import io
import json
import sys
from collections.abc import Callable
from typing import Any

import django
from django.core.management import call_command
from django.db import connections, transaction

django.setup()

from tests.faults.soaking import migrations  # noqa: E402
from tests.support.project import ledger  # noqa: E402
from tests.support.project.ledger_views import alias_of, on_mount, read, transfer  # noqa: E402


def _announce() -> None:
    print("null", flush=True)
    sys.stdin.readline()


def _command(*arguments: str) -> None:
    call_command(*arguments, stdout=io.StringIO())


def create(database: str, edition: int, size: int) -> dict[str, Any]:
    alias = alias_of(database)
    with transaction.atomic(alias), connections[alias].cursor() as cursor:
        version = ledger.create(cursor, edition, size)
        _announce()
    return {"version": version}


def attach(database: str, name: str, size: int) -> dict[str, Any]:
    alias = alias_of(database)
    with transaction.atomic(alias), connections[alias].cursor() as cursor:
        version = ledger.transfer(cursor, name, size)
        _announce()
    return {"version": version}


def migrate(database: str, name: str) -> dict[str, Any]:
    """The newest migration includes a transfer, so the result has a version if this process has applied it."""
    result = {}

    def finish() -> None:
        with connections[alias_of(database)].cursor() as cursor:
            result["version"] = ledger.transfer(cursor, name)
        _announce()

    migrations.last_steps.append(finish)
    _command("litefs_migrate", "--timeout=0")
    return result


def delete(database: str) -> None:
    _announce()
    on_mount(database).unlink(missing_ok=True)


def replace(database: str, file: str, edition: int) -> dict[str, Any]:
    _announce()
    _command("litefs_import", str(on_mount(database)), file, "--noinput")
    return {"version": ledger.Version(edition, 0)}


def shrink(database: str) -> None:
    _announce()
    _command("litefs_shrink", database, "--noinput")


def export(database: str, file: str) -> None:
    _command("litefs_export", database, file, "--noinput")


def check_integrity(database: str) -> None:
    with connections[alias_of(database)].cursor() as cursor:
        ledger.check_integrity(cursor)


_TASKS: list[Callable[..., dict[str, Any] | None]] = [
    read,
    transfer,
    create,
    attach,
    migrate,
    delete,
    replace,
    shrink,
    export,
    check_integrity,
]


def main() -> None:
    tasks = {task.__name__: task for task in _TASKS}
    for line in sys.stdin:
        name, arguments = json.loads(line)
        try:
            result = tasks[name](**arguments) or {}
        except Exception as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
