"""The command line of litefs_deploy: the table of its subcommands, and their parser.

dispatch.py has their functions. This module imports none of them, because each `--task` builds the parser, too.
"""

import re
from argparse import REMAINDER, SUPPRESS, ArgumentParser, BooleanOptionalAction, Namespace, RawDescriptionHelpFormatter
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, NamedTuple

from django.core.management import get_commands
from django.core.management.base import CommandError, CommandParser

from litefs_django.deploy.commands.typing_mistakes import describe_ssh_option, join_times
from litefs_django.deploy.common.intent import DEPLOY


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
_REPLACE_SECRETS = Option("--replace-secrets", "Let the command remove variables, revert them, or change SECRET_KEY.")
_ACCEPT_DATA_LOSS = Option("--accept-data-loss", "Agree to a loss of data without a question. --noinput does not.")
_GOING_BACK = (_DRY_RUN, _REPLACE_SECRETS, _ACCEPT_DATA_LOSS)
# `remove` and `abandon-lost` take these too, because they deploy afterwards with --update-requirements.
_DEPLOYING = (
    Option("--update-requirements", "Deploy with the newest Python patch and packages that the project allows."),
    Option("--keep-serving", "Let the old release serve during the migrations, with the new tables."),
    Option("--replace-code", "Deploy a checkout that lacks the running commit."),
    _REPLACE_SECRETS,
    _ACCEPT_DATA_LOSS,
)
_ON_NODE = Option("--node", "Use this node.", "NODE")
_LOG_RANGE = (
    Option("--since", "The start, like 17:59, or an age like 15m.", "TIME"),
    Option("--until", "The end.", "TIME"),
    Option("--lines", "Only the last N lines of each node. Default: 100, or all with --since.", "N"),
)
_AT = Option("--at", "A moment at which the files existed, like '2026-12-24 17:59:30'. Required.", "TIME")
_DELETE_DATA = Option("--delete-data", "Also delete the site's data and secrets on the machines.")
OPTIONS = (_DRY_RUN, *_DEPLOYING, _ON_NODE, *_LOG_RANGE, _AT, _DELETE_DATA)

_ALIAS = Value("alias", "ALIAS", "A key of DATABASES. Default: default.", "?")
_COMMAND = Value("command", "COMMAND", "The command, which gets all later arguments.", REMAINDER)
_PATH = Value("path", "DIRECTORY", "A new directory. Default: replace this computer's data, and keep a copy.", "?")
_NODE = Value("name", "NODE", "A name in MACHINES, like web2.")
_FILES = Value("paths", "PATH", "A file or a directory, relative to manage.py, like media/invoices/17.pdf.", "+")
_NODES = Value("names", "NODE", _NODE.help, "+")
_MOMENT = Value(
    "moment",
    "TIME|COPY",
    "In TIME_ZONE, like 2026-12-24 17:59:30, or 17:59 for today. Or the name of a copy on the machines. Later "
    "writes are undone. Default: list the copies.",
    "?",
)

SUBCOMMANDS = {
    "status": Subcommand("Show the releases and the state of the nodes."),
    "releases": Subcommand("List the latest deploys, with their commits and outcomes."),
    "logs": Subcommand("Show the logs; in a terminal, until Ctrl-C.", options=[_ON_NODE, *_LOG_RANGE]),
    "manage": Subcommand("Run a management command on the primary.", _COMMAND, options=[_ON_NODE]),
    "rollback": Subcommand("Return to the previous release. May unapply migrations.", options=_GOING_BACK),
    "restore": Subcommand("Return the site to a moment of its backup, or to a copy.", _MOMENT, options=_GOING_BACK),
    "restore-files": Subcommand("Get deleted files back from the backup.", _FILES, options=[_AT]),
    "download": Subcommand("Get the databases and the uploads.", _PATH),
    "copy-production": Subcommand("Give --deployment NAME the data of production.", options=[_ACCEPT_DATA_LOSS]),
    "shrink": Subcommand("Return a database's unused space to the disks.", _ALIAS),
    "secret-key": Subcommand("Print the site's SECRET_KEY."),
    "send-secrets": Subcommand("Send .env.production, and keep the running code.", options=[_REPLACE_SECRETS]),
    "get-secrets": Subcommand("Write a lost .env.production again."),
    "stop": Subcommand("Stop a node.", _NODE),
    "restart": Subcommand("Start or restart a node.", _NODE),
    "resync": Subcommand("Replace a node's data with a copy of the primary's.", _NODE),
    "replace": Subcommand("Set up a node's new machine with the deployed code.", _NODES),
    "remove": Subcommand("Remove machines for good.", _NODES, options=_DEPLOYING),
    "uninstall": Subcommand("Take the site off its machines.", options=[_DELETE_DATA, _ACCEPT_DATA_LOSS]),
    "upgrade-os": Subcommand("Update and reboot one machine after the other."),
    "change-cluster-secret": Subcommand("Lock a lost machine out of the cluster."),
    "abandon-lost": Subcommand("Continue after most machines are lost. May lose writes.", options=_DEPLOYING),
}


# The help leaves these out, so that it shows the few options that matter.
DJANGO_OPTIONS = {
    "--version",
    "--verbosity",
    "--settings",
    "--pythonpath",
    "--traceback",
    "--no-color",
    "--force-color",
}
# The argument after one of these is its value, and so no subcommand.
_OPTIONS_WITH_VALUE = (
    *("-v", "--verbosity", "--settings", "--pythonpath"),
    *("--task", "--deployment", "--witness", "--backup", "--dns", "--base-settings"),
    *(option.name for option in OPTIONS if option.metavar),
)


def _options_of(word: str) -> Sequence[Option]:
    """Return the options of a subcommand, or of a deploy."""
    return (_DRY_RUN, *_DEPLOYING) if word == DEPLOY else SUBCOMMANDS[word].options


def quoted(word: str) -> str:
    """Return the name of a subcommand, or of a deploy, for a message."""
    return "a deploy" if word == DEPLOY else f"`litefs_deploy {word}`"


class Parser(CommandParser):
    """Parses a deploy, and passes a subcommand on. `base` has Django's options, but no --help.

    The first word is a subcommand or a DOMAIN. The subparsers of argparse cannot share their place with another
    argument, so this class finds that word, and then chooses an ordinary parser.
    """

    def __init__(self, base: CommandParser) -> None:
        listing = "".join(f"\n  {word:22} {subcommand.help}" for word, subcommand in SUBCOMMANDS.items())
        super().__init__(
            prog=base.prog,
            usage="%(prog)s [DOMAIN MACHINE ... | SUBCOMMAND] [OPTION ...]",
            description=f"{base.description}\n\nsubcommands, each with its own --help:{listing}",
            formatter_class=RawDescriptionHelpFormatter,
            called_from_command_line=base.called_from_command_line,
            parents=[base],
            add_help=False,
            allow_abbrev=False,  # a mistyped subcommand, like --update, must not start a deploy
        )
        self._base = base
        self.set_defaults(subcommand=DEPLOY)
        self.add_argument("--task", help=SUPPRESS)
        _add_options(self, DEPLOY)
        _add_first_arguments(self)

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        options, words = _split_at_first_word(list(args or ()))
        if words and words[0] in SUBCOMMANDS:
            defaults = super().parse_args([], namespace)
            return self._parse_subcommand(words[0], [*options, *words[1:]], defaults)
        if advice := describe_ssh_option([*options, *words]):
            self.error(advice)
        if words:
            self._refuse_mistyped(words[0], words[1:])
        return super().parse_args([*options, *words], namespace)

    def _parse_subcommand(self, word: str, arguments: list[str], defaults: Namespace) -> Namespace:
        defaults.subcommand = word
        parser = self._create_subparser(word)
        value = SUBCOMMANDS[word].value
        if value is None or value.nargs != REMAINDER:
            _, words = _split_at_first_word(arguments)
            if value is None and word != "logs" and words:
                parser.error(f"unrecognized argument: {words[0]}. If that is a deployment, put --deployment before it.")
            return parser.parse_args(join_times(arguments, has_time_value=value is _MOMENT), defaults)
        # argparse would keep a leading "--" in the remainder.
        own, remainder = _split_at_first_word(arguments)
        parsed = parser.parse_args(own, defaults)
        setattr(parsed, value.dest, remainder)
        return parsed

    def _create_subparser(self, word: str) -> CommandParser:
        parser = CommandParser(
            prog=f"{self.prog} {word}",
            description=SUBCOMMANDS[word].help,
            called_from_command_line=self.called_from_command_line,
            parents=[self._base],
            add_help=False,
        )
        parser.add_argument("--skip-checks", action="store_true", help=SUPPRESS)  # accepted, but no checks run
        _add_options(parser, word)
        if value := SUBCOMMANDS[word].value:
            nargs: Any = "*" if value.nargs == REMAINDER else value.nargs
            parser.add_argument(value.dest, nargs=nargs, default="", metavar=value.metavar, help=value.help)
        if word == "logs":
            # `logs web2` is short for `logs --node web2`.
            parser.add_argument("node", nargs="?", metavar="NODE", default=SUPPRESS, help="Like web2. Default: all.")
        return parser

    def _refuse_mistyped(self, word: str, rest: list[str]) -> None:
        """Report an error with advice if the first word is meant as a subcommand, and not as a domain."""
        if not re.fullmatch(r"[\w-]+", word):  # a domain has a dot
            return
        if word in get_commands():
            self.error(f"There is no subcommand {word!r}. To run it on the primary: `litefs_deploy manage {word}`")
        if rest and rest[0] in SUBCOMMANDS:
            self.error(f"To choose a deployment, write: litefs_deploy --deployment {word} {rest[0]}")
        meant = "rollback" if word == "revert" else word
        if close := get_close_matches(meant.lower(), SUBCOMMANDS, n=1):
            self.error(f"There is no subcommand {word!r}. Did you mean `litefs_deploy {close[0]}`?")
        _, machines = _split_at_first_word(rest)
        if not machines:
            self.error(f"There is no subcommand {word!r}. A deploy needs none. Choose from: {', '.join(SUBCOMMANDS)}.")


def _split_at_first_word(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Return the leading options with their values, and the other arguments."""
    index = 0
    while index < len(arguments) and arguments[index].startswith("-"):
        option = arguments[index]
        index += 1
        if option == "--":
            break
        if _may_mean(option, _OPTIONS_WITH_VALUE):
            index += 1
    return arguments[:index], arguments[index:]


def _may_mean(option: str, names: Iterable[str]) -> bool:
    """Return True if the option is one of these, or an abbreviation, which argparse accepts too."""
    return option != "-" and any(name.startswith(option) for name in names)


def _add_options(parser: ArgumentParser, word: str) -> None:
    """Add the options of a subcommand, or of a deploy."""
    parser.epilog = "Django's options, such as --settings and --verbosity, work too."
    parser.add_argument("-h", "--help", action="help", help=SUPPRESS)
    for option in _options_of(word):
        if option.metavar:
            parser.add_argument(option.name, metavar=option.metavar, help=option.help)
        else:
            parser.add_argument(option.name, action="store_true", help=option.help)
    parser.add_argument("--deployment", metavar="NAME", help="Like staging. Default: production.")
    parser.add_argument("--noinput", "--no-input", action="store_false", dest="interactive", help="Do not ask.")


def _add_first_arguments(parser: ArgumentParser) -> None:
    add = parser.add_argument_group("the first time").add_argument
    add("domain", nargs="?", metavar="DOMAIN", help="Like www.example.com.")
    add("machines", nargs="*", metavar="MACHINE", help="As for ssh, like root@203.0.113.1.")
    add("--witness", metavar="MACHINE", help="A third machine, which votes but stores no data.")
    add("--backup", metavar="URL", help="Like s3://my-bucket/mysite.")
    add("--dns", metavar="PROVIDER", help="Your DNS provider, like hetzner. The machines then manage the records.")
    add("--balancer", action="store_true", help="The domain points to a load balancer.")
    add(
        "--base-settings",
        metavar="MODULE",
        help="The site's settings for production, if the command does not find them. Unlike --settings, they get "
        "the variables of .env.production.",
    )
    add("--copy-data", action=BooleanOptionalAction, help="Start with this computer's data and uploads. Default: ask.")


def refuse_foreign_options(options: Mapping[str, Any]) -> None:
    """Raise CommandError for an option that the subcommand would ignore.

    The parser cannot do this, because `call_command()` adds its keywords, such as `dry_run=True`, after parsing.
    """
    for option in _options_of(DEPLOY):
        is_given = options[option.name.removeprefix("--").replace("-", "_")]
        if is_given and option not in _options_of(options["subcommand"]):
            owners = [quoted(word) for word in (DEPLOY, *SUBCOMMANDS) if option in _options_of(word)]
            raise CommandError(f"{option.name} is only for {' and '.join(owners)}.")
