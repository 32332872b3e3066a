"""`manage.py litefs_on_primary COMMAND ...`: for cron, which runs on every node."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from django.core.management import execute_from_command_line
from django.core.management.base import CommandError, CommandParser

from litefs_django import conf, node
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django.db.evidence import confirmed_reads
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.windows import refuse_litefs_on_windows


class Command(LiteFSCommand):
    help = "Runs a management command if this node is the primary. Does nothing on replicas."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="COMMAND", help="The management command, for example clearsessions.")
        parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="...", help="Its arguments.")

    def handle(self, *, name: str, arguments: list[str], **options: object) -> None:
        refuse_litefs_on_windows()
        # The timers of litefs_deploy record the result, unless they find this file.
        marker = os.environ.pop("LITEFS_SKIPPED_FILE", "")
        is_primary = False
        try:
            is_primary = _is_primary(name)
        finally:
            if marker and not is_primary:
                Path(marker).touch()
        if is_primary:
            with confirmed_reads(conf.databases()):
                _run(name, arguments)


def _run(name: str, arguments: list[str]) -> None:
    """Return if the command succeeds, also by sys.exit()."""
    try:
        execute_from_command_line([sys.argv[0], name, *arguments])
    except SystemExit as end:
        if end.code not in (None, 0):
            raise


def _is_primary(command: str) -> bool:
    """Return True if this node is the primary or LiteFS is disabled. Raise CommandError if no primary is known."""
    status = node.status()
    if status is None:
        return all(_is_mount_primary(command, path) for path in conf.unguarded_files().values())
    if status.error:
        raise CommandError(f"{command} did not run on node {status.name!r}: {status.error}")
    if status.role == "replica" and node.primary() is None:
        raise CommandError(f"{command} did not run on node {status.name!r}: no primary is known.")
    return status.role == "primary"


def _is_mount_primary(command: str, database: Path) -> bool:
    """Ask the LiteFS of a site that has only added the app. Raise MountError if it does not respond."""
    mount = LiteFSMount(database.parent)
    is_primary = mount.is_primary(database.name)
    if not is_primary and mount.primary_name() is None:
        raise CommandError(f"{command} did not run: no primary is known.")
    return is_primary
