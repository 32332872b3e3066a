"""`manage.py litefs_promote [NODE]`: a switchover, the planned change of primary."""

import sys
from collections.abc import Callable

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django import node as nodes
from litefs_django.conf.required import require_supervised_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.management.base import LiteFSCommand, add_noinput_argument, confirm
from litefs_django.supervisor.primary_change import HOW_TO_CHANGE_FIXED_PRIMARY


class Command(LiteFSCommand):
    help = "Makes a node the primary without losing a write. Run it on any node."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("node", nargs="?", metavar="NODE", help='One of LITEFS["NODES"]. Default: this node.')
        parser.add_argument(
            "--accept-data-loss",
            action="store_true",
            help="Make NODE the primary although it may lack the newest data, because other machines are lost.",
        )
        add_noinput_argument(parser, "Accept the loss without asking.")

    def handle(self, *, node: str | None, accept_data_loss: bool, interactive: bool, **options: object) -> None:
        settings = require_supervised_settings()
        name = node or settings.cluster.this_name
        if accept_data_loss:
            _check_loss(settings, name, self.log, interactive=interactive)
        try:
            result = nodes.accept_data_loss(name, self.log) if accept_data_loss else nodes.promote(name, self.log)
        except KeyboardInterrupt:
            raise CommandError(
                "Interrupted. litefs_run continues the switchover: see litefs_status.", returncode=130
            ) from None
        self.log(self.style.SUCCESS(result))


def _check_loss(settings: LiteFSSettings, name: str, log: Callable[[str], None], *, interactive: bool) -> None:
    """Raise CommandError if the data that only other nodes have cannot be given up, or the user does not agree."""
    if settings.cluster.primary not in (None, name):
        raise CommandError(HOW_TO_CHANGE_FIXED_PRIMARY.format(primary=settings.cluster.primary, name=name))
    from litefs_django.health.status.collecting import cluster_status  # only on Linux

    status = cluster_status(settings)
    by_name = {node.name: node for node in status.nodes}
    if name not in by_name:
        raise CommandError(f'{name!r} is not one of LITEFS["NODES"]: {", ".join(by_name)}.')
    if status.primary is not None:
        raise CommandError(f"{status.primary.name} is the primary. Run litefs_promote without --accept-data-loss.")
    written_at = by_name[name].written_at
    end = f"ends at {written_at:%Y-%m-%d %H:%M:%S} UTC" if written_at else "has an unknown age"
    question = f"Continue with the data of {name}, which {end}, and give up anything written later on other nodes"
    log(MAY_BE_REUSED)
    if interactive and not confirm(question):
        hint = "" if sys.stdin.isatty() else " Use --noinput to continue without a question."
        raise CommandError(f"Nothing was changed.{hint}")
