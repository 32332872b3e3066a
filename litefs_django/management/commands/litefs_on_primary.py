"""`manage.py litefs_on_primary COMMAND ...`: for cron, which runs on every node."""

import argparse
import os
from pathlib import Path

from django.core.management.base import CommandParser

from litefs_django.jobs.cron import run_on_primary
from litefs_django.jobs.cron_timer import Timer
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.windows import refuse_litefs_on_windows


class Command(LiteFSCommand):
    help = (
        "Runs a management command once, on the primary. Start it on all nodes at the same time: each waits until the "
        "primary, or the next one, has started the command."
    )

    runs_job = True
    _is_own_process = False

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="COMMAND", help="The management command, for example clearsessions.")
        parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="...", help="Its arguments.")

    def run_from_argv(self, argv: list[str]) -> None:
        self._is_own_process = True
        super().run_from_argv(argv)

    def handle(self, *, name: str, arguments: list[str], **options: object) -> None:
        refuse_litefs_on_windows()
        marker = os.environ.pop("LITEFS_SKIPPED_FILE", "")
        hold = os.environ.pop("LITEFS_HOLD_FILE", "")
        calendar = os.environ.pop("LITEFS_CALENDAR", "")
        timer = Timer(Path(marker), hold, calendar) if marker else None
        run_on_primary(
            [name, *arguments], timer, is_own_process=self._is_own_process, log=self.log, report=self._report
        )

    def _report(self, text: str) -> None:
        # Cron would mail each line.
        if self.stdout.isatty() or self.verbosity > 1:
            self.log(text)
