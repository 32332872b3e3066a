"""`manage.py litefs_recover`: fill an empty cluster from the backup. `litefs_run --restore` runs it on each node."""

from django.core.management.base import CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.conf.required import require_settings
from litefs_django.data.moments import parse_moment
from litefs_django.data.recovering import recover
from litefs_django.management.backup_options import database_names, find_url
from litefs_django.management.base import LiteFSCommand


class Command(LiteFSCommand):
    help = "Restores the backup into each database that has no tables. On a replica, waits for the primary to do it."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--at", metavar="TIME", help="Like '2026-12-24 17:59:30'. Default: the newest state.")

    def handle(self, *, at: str | None, **options: object) -> None:
        settings = require_settings()
        url = find_url(None)
        moment = parse_moment(at).timestamp() if at is not None else None
        recover(settings, url, moment, database_names(), self.output)
