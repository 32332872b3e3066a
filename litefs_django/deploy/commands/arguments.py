"""The command line of litefs_deploy. A subcommand yields the same options as its flag."""

from __future__ import annotations

import re
from argparse import REMAINDER, SUPPRESS, ArgumentParser, BooleanOptionalAction, Namespace, RawDescriptionHelpFormatter
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django.deploy.common.subcommands import SUBCOMMANDS, word_for

_FLAGS = {subcommand.word: flag for flag, subcommand in SUBCOMMANDS.items()}
_DEPLOYING = ("", "--remove", "--recover")  # the last two deploy afterwards, with --update-requirements
# The actions that take each option, its metavar and its help. An action is a key of SUBCOMMANDS, or "" for a deploy.
_OPTIONS: dict[str, tuple[Sequence[str], str | None, str]] = {
    "--dry-run": (["", "--rollback", "--restore"], None, "Print the plan, and change nothing."),
    "--update-requirements": (_DEPLOYING, None, "Deploy with the newest versions that the requirements allow."),
    "--keep-serving": (_DEPLOYING, None, "Let the old release serve during the migrations, with the new tables."),
    "--replace-secrets": (
        [*_DEPLOYING, "--rollback", "--restore"],
        None,
        "Let the command remove variables, revert them, or change SECRET_KEY.",
    ),
    "--node": (["--logs", "--manage"], "NODE", "Use this node."),
    "--since": (["--logs"], "TIME", "The start, like 17:59, or an age like 15m."),
    "--until": (["--logs"], "TIME", "The end."),
    "--lines": (["--logs"], "N", "Only the last N lines of each node. Default: 100, or all with --since."),
    "--deployment": (["", *SUBCOMMANDS], "NAME", "Like staging. Default: production."),
}
_VALUES = {
    "ALIAS": "A key of DATABASES. Default: default.",
    "COMMAND": "The command, which gets all later arguments.",
    "DIRECTORY": "A new directory. Default: replace this computer's data, and keep a copy.",
    "NODE": "A name in MACHINES, like web2.",
    "TIME": "In TIME_ZONE and in quotes, like '2026-12-24 17:59:30', or 17:59 for today. Later writes are undone.",
}


class Parser(CommandParser):
    """Parses a deploy and the flags. The subparsers of argparse cannot share their place with DOMAIN."""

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
        _add_options(self, "")
        _add_first_arguments(self)
        for flag, each in SUBCOMMANDS.items():
            kind: Any = {"nargs": each.nargs} if each.metavar else {"action": "store_true"}
            if each.nargs == "?":
                kind["const"] = ""
            self.add_argument(flag, help=SUPPRESS, **kind)

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        arguments = list(args or ())
        index = self._find_word(arguments)
        if index < len(arguments) and arguments[index] in _FLAGS:
            flag = _FLAGS[arguments.pop(index)]
            return self._parse_subcommand(flag, arguments, super().parse_args([], namespace))
        self._refuse_mistyped(*arguments[index:])
        return super().parse_args(arguments, namespace)

    def _find_word(self, arguments: Sequence[str]) -> int:
        """Return the index of the first argument that belongs to no option, or one past the end."""
        known = self._option_string_actions
        index = 0
        while index < len(arguments) and arguments[index].startswith("-"):
            argument = arguments[index]
            if argument == "--":
                return index + 1
            # An option may be abbreviated.
            name = min((option for option in known if option.startswith(argument)), key=len, default="")
            if name in SUBCOMMANDS:
                return len(arguments)
            takes_value = name in known and known[name].nargs is None
            index += 2 if takes_value else 1
        return index

    def _parse_subcommand(self, flag: str, arguments: list[str], options: Namespace) -> Namespace:
        word, description, metavar, nargs = SUBCOMMANDS[flag]
        parser = BaseCommand().create_parser(self.prog, word)
        parser.description = description
        parser.called_from_command_line = self.called_from_command_line
        _add_options(parser, flag)
        end = self._find_word(arguments) if nargs == REMAINDER else len(arguments)
        if metavar:
            kind: Any = {"nargs": "*" if nargs == REMAINDER else nargs, "default": ""}
            parser.add_argument(_dest(flag), metavar=metavar, help=_VALUES[metavar], **kind)
        else:
            setattr(options, _dest(flag), True)
        if flag == "--logs":
            parser.add_argument("node", nargs="?", metavar="NODE", default=SUPPRESS, help="Like web2. Default: all.")
        parser.parse_args(arguments[:end], options)
        if nargs == REMAINDER:
            setattr(options, _dest(flag), arguments[end:])
        return options

    def _refuse_mistyped(self, word: str = "", *rest: str) -> None:
        if not re.fullmatch(r"[\w-]+", word):  # a domain has a dot
            return
        synonyms = {flag.removeprefix("--"): word_for(flag) for flag in SUBCOMMANDS} | {"revert": "rollback"}
        if close := get_close_matches(synonyms.get(word, word.lower()), _FLAGS, n=1):
            self.error(f"There is no subcommand {word!r}. Did you mean `litefs_deploy {close[0]}`?")
        if self._find_word(rest) >= len(rest):
            self.error(f"There is no subcommand {word!r}. A deploy needs none. Choose from: {', '.join(_FLAGS)}.")


def _add_options(parser: ArgumentParser, action: str) -> None:
    """The parser of a deploy has all options, for the flags. The help shows only the action's own ones."""
    for of_django in parser._actions:
        of_django.help = SUPPRESS
    parser.epilog = "Django's options, such as --settings and --verbosity, work too."
    for name, (actions, metavar, text) in _OPTIONS.items():
        if action in ("", *actions):
            kind: Any = {"metavar": metavar} if metavar else {"action": "store_true"}
            parser.add_argument(name, help=text if action in actions else SUPPRESS, **kind)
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


def _dest(name: str) -> str:
    return name.removeprefix("--").replace("-", "_")


def choose_action(options: Mapping[str, Any]) -> str:
    """Return a key of SUBCOMMANDS, or "" for a deploy. Raise CommandError if an option does not belong to it."""

    def is_given(name: str) -> bool:
        _, metavar, _ = _OPTIONS[name]
        value = options[_dest(name)]
        if metavar:
            return value is not None
        return bool(value)

    flags = [flag for flag in SUBCOMMANDS if options[_dest(flag)] not in (None, False)]
    if len(flags) > 1:
        raise CommandError(f"{quoted(flags[0])} and {quoted(flags[1])} cannot be combined. Use one after the other.")
    action = flags[0] if flags else ""
    for name, (actions, _, _) in _OPTIONS.items():
        # Scripts for format 6 may pass --replace-secrets with each flag.
        if is_given(name) and action not in actions and name != "--replace-secrets":
            raise CommandError(f"{name} is only for {' and '.join(map(quoted, actions))}.")
    return action


def quoted(action: str) -> str:
    return f"`litefs_deploy {word_for(action)}`" if action else "a deploy"
