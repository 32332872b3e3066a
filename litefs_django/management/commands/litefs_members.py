"""`manage.py litefs_members`: list or change the members of a Raft cluster."""

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.cluster.peers.control import ask
from litefs_django.conf.required import require_supervised_settings
from litefs_django.health.supervisor_status import ask_own_status
from litefs_django.management.base import LiteFSCommand

# Seconds; longer than litefs_run waits for a change.
_TIMEOUT = 15.0


class Command(LiteFSCommand):
    help = "Lists the members of a Raft cluster, or adds or removes one. Members vote and can become the primary."

    def add_arguments(self, parser: CommandParser) -> None:
        change = parser.add_mutually_exclusive_group()
        change.add_argument("--add", metavar="NODE", help="Add this node to the members.")
        change.add_argument("--remove", metavar="NODE", help="Remove this node from the members.")

    def handle(self, *, add: str | None, remove: str | None, **options: object) -> None:
        settings = require_supervised_settings()
        if settings.has_fixed_primary:
            raise CommandError(
                f"The primary is fixed, so {settings.cluster.primary} is the only member. "
                'Add and remove its replicas in LITEFS["NODES"].'
            )
        if add or remove:
            result = ask(settings.run_path, "members", timeout=_TIMEOUT, add=add, remove=remove)
            self.stdout.write(self.style.SUCCESS(result))
            return
        status = ask_own_status(settings.run_path, _TIMEOUT)
        lease = status.lease
        if not lease:
            raise CommandError(
                status.error or "The lease process of this node does not respond. See the output of litefs_run."
            )
        self.stdout.write("\n".join(lease.members) or "The cluster has not started yet.")
