"""Queries that a site makes while Django loads it: at import, in ready(), or in the constructor of a middleware."""

import os
import sys
import traceback
from functools import lru_cache
from importlib import import_module
from types import FrameType
from typing import Any, NoReturn

from django.core.management.base import BaseCommand
from django.db.utils import OperationalError

from litefs_django.conf import media_root, site_conf
from litefs_django.db.log import logger, print_unsaved_record
from litefs_django.exceptions import NotPrimaryError
from litefs_django.ipc import skipped_writes
from litefs_django.ipc.supervised import is_supervised

NEEDS_DATABASE = (
    "The site queries the database at import or in ready(), so this command needs a running node with data. To avoid "
    "that, move the query into a function."
)

# The module and the name of each function in which Django loads the site.
_LOADERS = {
    ("django.apps.registry", "populate"),
    ("django.core.handlers.base", "load_middleware"),
    ("django.urls.resolvers", "urlconf_module"),
}
# These commands start or repair a node, or have to work while it has no data. They use none of the site's apps.
_COMMANDS = {
    "litefs_alerts",
    "litefs_backups",
    "litefs_config",
    "litefs_export",
    "litefs_import",
    "litefs_install",
    "litefs_members",
    "litefs_promote",
    "litefs_recover",
    "litefs_restore",
    "litefs_run",
    "litefs_status",
}

_has_begun_command = False
# A loader that is still on the stack, although this process has gone on to other work.
_left_loader: FrameType | None = None


def is_loading() -> bool:
    """Return True if the caller runs while Django loads the site."""
    loader = _find_frame(_LOADERS)
    return loader is not None and loader is not _left_loader


def _leave_loader() -> None:
    """Let later writes fail on a replica. No process of the primary makes the same ones."""
    global _left_loader
    _left_loader = _find_frame(_LOADERS)


if hasattr(os, "register_at_fork"):  # Windows imports this module, too
    os.register_at_fork(after_in_child=_leave_loader)


def skip_write(cursor: Any, error: NotPrimaryError, sql: str) -> None:
    """Give the cursor the result of a write that a replica skips. Each process of the primary makes the same one."""
    returns_rows = " RETURNING " in sql.upper()
    is_logging = _find_frame({("logging", "callHandlers")}) is not None
    if returns_rows and not is_logging:
        message = (
            f"{error} The site adds a row at import or in ready(), so it cannot start on a replica. Move that code "
            "into a migration, or into a receiver of post_migrate."
        )
        # After a NotPrimaryError, manage.py would advise to run the command on the primary.
        raise OperationalError(message) from error.__cause__
    _warn_once(error.alias, sql)
    print_unsaved_record()
    if is_supervised() and not is_logging:
        skipped_writes.note(site_conf.get_settings().run_path)
    if returns_rows:
        # The row of a log record needs no id.
        cursor.execute("SELECT NULL")
    # Model.save() inserts the row, or fails, if its UPDATE finds none. Its caller never sees the count.
    is_saving = _find_frame({("django.db.models.base", "_do_update")}) is not None
    cursor.reset_rowcount(1 if is_saving else 0)


@lru_cache(maxsize=100)
def _warn_once(alias: str, sql: str) -> None:
    logger.warning(
        "Skipped on a replica of database %r: %r. Only the primary saves writes made while the site loads.",
        alias,
        sql[:200],
    )


def run_command_without_site() -> None:
    """If Django loads the site only for one of _COMMANDS, run that command now, and exit.

    manage.py loads all apps before it looks for the command. So a query at import would need the database before
    litefs_run could mount it.
    """
    global _has_begun_command
    frame = _find_frame({("django.core.management", "execute")})
    if frame is None or _has_begun_command:
        return
    argv = frame.f_locals["self"].argv
    if len(argv) > 1 and argv[1] in _COMMANDS:
        _has_begun_command = True
        media_root.stop_waiting_for_models()
        site_conf.read.cache_clear()
        _leave_loader()
        _run_and_exit(import_module(f"litefs_django.management.commands.{argv[1]}").Command(), argv)


def _run_and_exit(command: BaseCommand, argv: list[str]) -> NoReturn:
    """Run the command, and end the process. The site could catch SystemExit, and the command would run again."""
    code = 1
    try:
        command.run_from_argv(argv)
        code = 0
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            code = error.code or 0
        else:
            sys.stderr.write(f"{error.code}\n")
    except BaseException:
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except Exception:  # a closed pipe or a full disk: output is lost
                code = code or 1
        os._exit(code)


def _find_frame(functions: set[tuple[str, str]]) -> FrameType | None:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) in functions:
            return frame
    return None
