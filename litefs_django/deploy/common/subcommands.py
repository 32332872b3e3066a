"""The table of litefs_deploy's subcommands."""

from __future__ import annotations

from argparse import REMAINDER
from typing import NamedTuple


class Subcommand(NamedTuple):
    word: str
    help: str
    metavar: str | None = None
    nargs: str | None = None


# Each key is a flag, the only form in machine format 6 and older. It still works, and names the operation in a
# stored intent.
SUBCOMMANDS = {
    "--status": Subcommand("status", "Show the releases and the state of the nodes."),
    "--logs": Subcommand("logs", "Show the logs; in a terminal, until Ctrl-C."),
    "--manage": Subcommand("manage", "Run a management command on the primary.", "COMMAND", REMAINDER),
    "--rollback": Subcommand("rollback", "Return to the previous release. May unapply migrations."),
    "--restore": Subcommand("restore", "Return the site to a moment of its backup.", "TIME"),
    "--download": Subcommand("download", "Get the databases and the uploads.", "DIRECTORY", "?"),
    "--shrink": Subcommand("shrink", "Return a database's unused space to the disks.", "ALIAS", "?"),
    "--move-uploads": Subcommand("move-uploads", "Deploy, and move the uploads into a shared MEDIA_ROOT."),
    "--secret-key": Subcommand("secret-key", "Print the site's SECRET_KEY."),
    "--get-secrets": Subcommand("get-secrets", "Write a lost .env.production again."),
    "--stop": Subcommand("stop", "Stop a node.", "NODE"),
    "--restart": Subcommand("restart", "Start or restart a node.", "NODE"),
    "--resync": Subcommand("resync", "Replace a node's data with a copy of the primary's.", "NODE"),
    "--swap": Subcommand("replace", "Set up a node's new machine with the deployed code.", "NODE", "+"),
    "--remove": Subcommand("remove", "Remove machines for good.", "NODE", "+"),
    "--update": Subcommand("upgrade-os", "Update and reboot one machine after the other."),
    "--change-secret": Subcommand("change-cluster-secret", "Lock a lost machine out of the cluster."),
    "--recover": Subcommand("abandon-lost", "Continue after most machines are lost. May lose writes."),
}


def word_for(flag: str) -> str:
    """Return the subcommand for a flag. One that only a later version has stays as it is."""
    return SUBCOMMANDS[flag].word if flag in SUBCOMMANDS else flag
