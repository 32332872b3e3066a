"""`manage.py litefs_migrate`: each node can run it, but only the primary migrates. The others wait for the result."""

import math
import re
import sys
from collections.abc import Sequence

from django.core.management.base import CommandError, CommandParser

from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import ONLY_THIS_NODE, is_own_litefs, mount_of
from litefs_django.conf.settings import ClusterConfig
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.windows import refuse_litefs_on_windows
from litefs_django.migrating.migrator import Migrator, ordered_aliases, record_progress
from litefs_django.migrating.missing import check_nodes


class Command(LiteFSCommand):
    help = "Migrates the databases on LiteFS on the primary. On a replica waits until the migrations are replicated."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--check", action="store_true", help="Only check: exit with 1 if a node lacks migrations.")
        parser.add_argument(
            "--promote",
            action="store_true",
            help="Make this node the primary if the primary serves a release without these migrations.",
        )
        parser.add_argument(
            "--timeout",
            type=float,
            # A node that gives up stops voting, which can interrupt the migrations on the primary.
            default=math.inf,
            metavar="SECONDS",
            help="Time a replica waits for the migrations. Default: no limit.",
        )
        parser.add_argument(
            "--record",
            nargs=2,
            metavar=("ID", "COUNT"),
            help="Only record how many operations of an interrupted migration are applied. The error shows the ID.",
        )

    def handle(
        self, *, check: bool, promote: bool, timeout: float, record: Sequence[str] | None = None, **options: object
    ) -> None:
        refuse_litefs_on_windows()
        if not timeout >= 0:  # also for "nan"
            raise CommandError(f"--timeout {timeout:g}: give 0 or more seconds.")
        aliases = ordered_aliases()
        if not aliases:
            raise CommandError(f"No database in DATABASES has the ENGINE {site_conf.ENGINE!r}.")
        if record:
            if check:
                raise CommandError("--check changes nothing, so it cannot be combined with --record.")
            self._record(*map(str, record))
            return
        # Not self.stdout: wrapped twice, it would end each piece of a line with "\n".
        streams = {"stdout": options.get("stdout"), "stderr": options.get("stderr")}
        migrator = Migrator(self.log, {"verbosity": self.verbosity, **streams})
        if not site_conf.is_enabled():
            migrator.run_without_litefs(aliases, check=check)
            return
        settings = site_conf.read()
        mount_of(settings).check_access()
        if check:
            self._check(aliases, settings.cluster)
        else:
            migrator.run(aliases, timeout, may_promote=promote and not settings.has_fixed_primary)

    def _record(self, id: str, count: str) -> None:
        match = re.fullmatch(r"(.+)/([^/]+)/([0-9a-f]{12}|undone)", id)
        if match is None or match[1] not in site_conf.databases() or not count.isdecimal():
            raise CommandError(f"--record {id} {count}: copy the ID from the error, and give a number of operations.")
        alias, name, digest = match.groups()
        record_progress(alias, name, digest, int(count))
        self.log(f"Recorded the progress of migration {name}. Now run the command that failed again.")

    def _check(self, aliases: list[str], cluster: ClusterConfig) -> None:
        """Exit with 1 unless this node, and each other one that answers, has all migrations."""
        problems, unreachable = check_nodes(aliases, cluster, lambda line: self.stderr.write(self.style.WARNING(line)))
        for line in problems:
            self.stdout.write(line)
        if problems:
            sys.exit(1)
        if is_own_litefs(site_conf.get_settings()):
            self.log(f"This node has all migrations. {ONLY_THIS_NODE}")
            return
        exceptions = f" ({', '.join(unreachable)} not checked)" if unreachable else ""
        self.log(f"All nodes have all migrations{exceptions}.")
