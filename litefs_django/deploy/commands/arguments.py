"""The command line of litefs_deploy. A subcommand yields the same options as its flag.

The first word is a subcommand or a DOMAIN. The subparsers of argparse cannot share their place with another argument,
so `Parser` finds that word, and then chooses an ordinary parser.
"""

from __future__ import annotations

import re
from argparse import REMAINDER, SUPPRESS, ArgumentParser, BooleanOptionalAction, Namespace, RawDescriptionHelpFormatter
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, NamedTuple

from django.core.management import get_commands
from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django.deploy.common.subcommands import SUBCOMMANDS, word_for


class _Option(NamedTuple):
    """Only these `actions` take the option. An action is a key of SUBCOMMANDS, or _DEPLOY."""

    name: str
    actions: Sequence[str]
    help: str
    metavar: str | None = None  # None if it takes no value

    def is_given(self, options: Mapping[str, Any]) -> bool:
        value = options[_dest(self.name)]
        return value is not None if self.metavar else bool(value)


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

_DEPLOY = ""
_DEPLOYING = (_DEPLOY, "--remove", "--recover")  # the last two deploy afterwards, with --update-requirements
_FLAGS = {subcommand.word: flag for flag, subcommand in SUBCOMMANDS.items()}
_OPTIONS = (
    _Option("--dry-run", [_DEPLOY, "--rollback", "--restore"], "Print the plan, and change nothing."),
    _Option("--update-requirements", _DEPLOYING, "Deploy with the newest versions that the requirements allow."),
    _Option("--keep-serving", _DEPLOYING, "Let the old release serve during the migrations, with the new tables."),
    _Option(
        "--replace-secrets",
        [*_DEPLOYING, "--rollback", "--restore"],
        "Let the command remove variables, revert them, or change SECRET_KEY.",
    ),
    _Option("--node", ["--logs", "--manage"], "Use this node.", "NODE"),
    _Option("--since", ["--logs"], "The start, like 17:59, or an age like 15m.", "TIME"),
    _Option("--until", ["--logs"], "The end.", "TIME"),
    _Option("--lines", ["--logs"], "Only the last N lines of each node. Default: 100, or all with --since.", "N"),
    _Option("--deployment", [_DEPLOY, *SUBCOMMANDS], "Like staging. Default: production.", "NAME"),
)
# The argument after one of these is its value, and so no subcommand.
_OPTIONS_WITH_VALUE = (
    *("-v", "--verbosity", "--settings", "--pythonpath"),
    *("--task", "--witness", "--backup", "--dns", "--base-settings"),
    *(option.name for option in _OPTIONS if option.metavar),
)
_VALUES = {
    "ALIAS": "A key of DATABASES. Default: default.",
    "COMMAND": "The command, which gets all later arguments.",
    "DIRECTORY": "A new directory. Default: replace this computer's data, and keep a copy.",
    "NODE": "A name in MACHINES, like web2.",
    "TIME": "In TIME_ZONE and in quotes, like '2026-12-24 17:59:30', or 17:59 for today. Later writes are undone.",
}


class Parser(CommandParser):
    """Parses a deploy and the flags, and passes a subcommand on. `base` has Django's options, but no --help."""

    def __init__(self, base: CommandParser) -> None:
        listing = "".join(f"\n  {each.word:22} {each.help}" for each in SUBCOMMANDS.values())
        super().__init__(
            prog=base.prog,
            usage="%(prog)s [DOMAIN MACHINE ... | SUBCOMMAND] [OPTION ...]",
            description=f"{base.description}\n\nsubcommands, each with its own --help:{listing}",
            formatter_class=RawDescriptionHelpFormatter,
            called_from_command_line=base.called_from_command_line,
            parents=[base],
            add_help=False,
        )
        _add_options(self, _DEPLOY)
        _add_first_arguments(self)
        _add_flags(self)

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        options, words = _split_at_first_word(list(args or ()))
        if words and words[0] in _FLAGS:
            defaults = super().parse_args([], namespace)
            return self._parse_subcommand(_FLAGS[words[0]], [*options, *words[1:]], defaults)
        if words:
            self._refuse_mistyped(words[0], words[1:])
        return super().parse_args([*options, *words], namespace)

    def _parse_subcommand(self, flag: str, arguments: list[str], defaults: Namespace) -> Namespace:
        subcommand = SUBCOMMANDS[flag]
        parser = _SubcommandArguments(flag).create_parser(self.prog, subcommand.word, add_help=False)
        parser.called_from_command_line = self.called_from_command_line
        if subcommand.nargs == REMAINDER:
            # Python 3.11 would also look for abbreviations of our options in the remainder.
            own, remainder = _split_at_first_word(arguments)
            parsed = parser.parse_args(own, defaults)
            setattr(parsed, _dest(flag), remainder)
            return parsed
        parsed = parser.parse_args(arguments, defaults)
        if subcommand.metavar is None:
            setattr(parsed, _dest(flag), True)
        return parsed

    def _refuse_mistyped(self, word: str, rest: list[str]) -> None:
        if not re.fullmatch(r"[\w-]+", word):  # a domain has a dot
            return
        if word in get_commands():
            self.error(f"There is no subcommand {word!r}. To run it on the primary: `litefs_deploy manage {word}`")
        synonyms = {flag.removeprefix("--"): word_for(flag) for flag in SUBCOMMANDS} | {"revert": "rollback"}
        if close := get_close_matches(synonyms.get(word, word.lower()), _FLAGS, n=1):
            self.error(f"There is no subcommand {word!r}. Did you mean `litefs_deploy {close[0]}`?")
        _, machines = _split_at_first_word(rest)
        if not machines:
            self.error(f"There is no subcommand {word!r}. A deploy needs none. Choose from: {', '.join(_FLAGS)}.")


class _SubcommandArguments(BaseCommand):
    """Declares the arguments of one subcommand, so that Django builds its parser. It never runs."""

    requires_system_checks = []
    suppressed_base_arguments = DJANGO_OPTIONS

    def __init__(self, flag: str) -> None:
        super().__init__()
        self._flag = flag
        self.help = SUBCOMMANDS[flag].help

    def add_arguments(self, parser: CommandParser) -> None:
        subcommand = SUBCOMMANDS[self._flag]
        parser.add_argument("--skip-checks", action="store_true", help=SUPPRESS)  # accepted, but no checks run
        _add_options(parser, self._flag)
        if subcommand.metavar:
            nargs: Any = "*" if subcommand.nargs == REMAINDER else subcommand.nargs
            text = _VALUES[subcommand.metavar]
            parser.add_argument(_dest(self._flag), nargs=nargs, default="", metavar=subcommand.metavar, help=text)
        if self._flag == "--logs":
            parser.add_argument("node", nargs="?", metavar="NODE", default=SUPPRESS, help="Like web2. Default: all.")


def _split_at_first_word(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Return the leading options with their values, and the other arguments. All that follows a flag belongs to it."""
    index = 0
    while index < len(arguments) and arguments[index].startswith("-"):
        option = arguments[index]
        index += 1
        if option == "--":
            break
        if _may_mean(option, _OPTIONS_WITH_VALUE):
            index += 1
        elif _may_mean(option, SUBCOMMANDS):
            return arguments, []
    return arguments[:index], arguments[index:]


def _may_mean(option: str, names: Iterable[str]) -> bool:
    """Return True if the option is one of these, or an abbreviation, which argparse accepts too."""
    return option != "-" and any(name.startswith(option) for name in names)


def _add_options(parser: ArgumentParser, action: str) -> None:
    """The parser of a deploy has all options, for the flags. The help shows only the action's own ones."""
    parser.epilog = "Django's options, such as --settings and --verbosity, work too."
    parser.add_argument("-h", "--help", action="help", help=SUPPRESS)
    for option in _OPTIONS:
        is_own = action in option.actions
        if not is_own and action != _DEPLOY:
            continue
        text = option.help if is_own else SUPPRESS
        if option.metavar:
            parser.add_argument(option.name, metavar=option.metavar, help=text)
        else:
            parser.add_argument(option.name, action="store_true", help=text)
    parser.add_argument("--noinput", "--no-input", action="store_false", dest="interactive", help="Do not ask.")


def _add_flags(parser: ArgumentParser) -> None:
    """Add the older form of each subcommand, like --status."""
    for flag, subcommand in SUBCOMMANDS.items():
        nargs: Any = subcommand.nargs
        if subcommand.metavar is None:
            parser.add_argument(flag, action="store_true", help=SUPPRESS)
        elif nargs == "?":
            parser.add_argument(flag, nargs="?", const="", help=SUPPRESS)
        else:
            parser.add_argument(flag, nargs=nargs, help=SUPPRESS)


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


def _dest(name: str) -> str:
    return name.removeprefix("--").replace("-", "_")


def choose_action(options: Mapping[str, Any]) -> str:
    """Return a key of SUBCOMMANDS, or "" for a deploy. Raise CommandError if an option does not belong to it."""
    flags = [flag for flag in SUBCOMMANDS if options[_dest(flag)] not in (None, False)]
    if len(flags) > 1:
        raise CommandError(f"{quoted(flags[0])} and {quoted(flags[1])} cannot be combined. Use one after the other.")
    action = flags[0] if flags else _DEPLOY
    for option in _OPTIONS:
        # Scripts for machine format 6 may pass --replace-secrets with each flag.
        if option.is_given(options) and action not in option.actions and option.name != "--replace-secrets":
            raise CommandError(f"{option.name} is only for {' and '.join(map(quoted, option.actions))}.")
    return action


def quoted(action: str) -> str:
    return f"`litefs_deploy {word_for(action)}`" if action else "a deploy"
