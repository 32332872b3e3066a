"""The subcommands of litefs_deploy, with their arguments. dispatch.py has the function of each.

This table imports none of those functions, because each `litefs_deploy --task` on a machine builds the parser, too.
"""

from __future__ import annotations

from argparse import REMAINDER
from collections.abc import Sequence
from typing import NamedTuple

from litefs_django.deploy.common.old_flags import DEPLOY


class Option(NamedTuple):
    name: str
    help: str
    metavar: str | None = None  # None if it takes no value


class Value(NamedTuple):
    """The positional argument of a subcommand, whose function gets it as the keyword `dest`."""

    dest: str
    metavar: str
    help: str
    nargs: str | None = None


class Subcommand(NamedTuple):
    help: str
    value: Value | None = None
    options: Sequence[Option] = ()


_DRY_RUN = Option("--dry-run", "Print the plan, and change nothing.")
REPLACE_SECRETS = Option("--replace-secrets", "Let the command remove variables, revert them, or change SECRET_KEY.")
_GOING_BACK = (_DRY_RUN, REPLACE_SECRETS)
# `remove` and `abandon-lost` take these too, because they deploy afterwards with --update-requirements.
_DEPLOYING = (
    Option("--update-requirements", "Deploy with the newest versions that the requirements allow."),
    Option("--keep-serving", "Let the old release serve during the migrations, with the new tables."),
    REPLACE_SECRETS,
)
_ON_NODE = Option("--node", "Use this node.", "NODE")
_LOG_RANGE = (
    Option("--since", "The start, like 17:59, or an age like 15m.", "TIME"),
    Option("--until", "The end.", "TIME"),
    Option("--lines", "Only the last N lines of each node. Default: 100, or all with --since.", "N"),
)
OPTIONS = (_DRY_RUN, *_DEPLOYING, _ON_NODE, *_LOG_RANGE)

_ALIAS = Value("alias", "ALIAS", "A key of DATABASES. Default: default.", "?")
_COMMAND = Value("command", "COMMAND", "The command, which gets all later arguments.", REMAINDER)
_PATH = Value("path", "DIRECTORY", "A new directory. Default: replace this computer's data, and keep a copy.", "?")
_NODE = Value("name", "NODE", "A name in MACHINES, like web2.")
_NODES = Value("names", "NODE", _NODE.help, "+")
_MOMENT = Value(
    "moment",
    "TIME",
    "In TIME_ZONE and in quotes, like '2026-12-24 17:59:30', or 17:59 for today. Later writes are undone.",
)

SUBCOMMANDS = {
    "status": Subcommand("Show the releases and the state of the nodes."),
    "logs": Subcommand("Show the logs; in a terminal, until Ctrl-C.", options=[_ON_NODE, *_LOG_RANGE]),
    "manage": Subcommand("Run a management command on the primary.", _COMMAND, options=[_ON_NODE]),
    "rollback": Subcommand("Return to the previous release. May unapply migrations.", options=_GOING_BACK),
    "restore": Subcommand("Return the site to a moment of its backup.", _MOMENT, options=_GOING_BACK),
    "download": Subcommand("Get the databases and the uploads.", _PATH),
    "shrink": Subcommand("Return a database's unused space to the disks.", _ALIAS),
    "move-uploads": Subcommand("Deploy, and move the uploads into a shared MEDIA_ROOT."),
    "secret-key": Subcommand("Print the site's SECRET_KEY."),
    "get-secrets": Subcommand("Write a lost .env.production again."),
    "stop": Subcommand("Stop a node.", _NODE),
    "restart": Subcommand("Start or restart a node.", _NODE),
    "resync": Subcommand("Replace a node's data with a copy of the primary's.", _NODE),
    "replace": Subcommand("Set up a node's new machine with the deployed code.", _NODES),
    "remove": Subcommand("Remove machines for good.", _NODES, options=_DEPLOYING),
    "upgrade-os": Subcommand("Update and reboot one machine after the other."),
    "change-cluster-secret": Subcommand("Lock a lost machine out of the cluster."),
    "abandon-lost": Subcommand("Continue after most machines are lost. May lose writes.", options=_DEPLOYING),
}


def options_of(word: str) -> Sequence[Option]:
    """Return the options of a subcommand, or of a deploy."""
    return (_DRY_RUN, *_DEPLOYING) if word == DEPLOY else SUBCOMMANDS[word].options


def quoted(word: str) -> str:
    """Return the name of a subcommand, or of a deploy, for a message."""
    return "a deploy" if word == DEPLOY else f"`litefs_deploy {word}`"
