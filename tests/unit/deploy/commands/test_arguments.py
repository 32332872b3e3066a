"""The command line of litefs_deploy, up to the choice of a subcommand."""

import re
from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command, load_command_class

from litefs_django.deploy.commands import dispatch, managing
from litefs_django.deploy.commands.arguments import SUBCOMMANDS, refuse_foreign_options
from litefs_django.deploy.errors import DeployError
from litefs_django.management.commands.litefs_deploy import Command


class Parsing(Command):
    def execute(self, *args: Any, **options: Any) -> Any:
        refuse_foreign_options(options)
        return options


def parse(line: str, **options: Any) -> Any:
    return call_command(Parsing(), *line.split(), **options)


@pytest.mark.parametrize(
    ("line", "values"),
    [
        ("status", {}),
        ("logs --node web2", {"node": "web2"}),
        ("logs --since 5m web2", {"node": "web2", "since": "5m"}),
        ("manage flush --noinput -h", {"command": ["flush", "--noinput", "-h"]}),
        ("manage --node web2 status", {"command": ["status"], "node": "web2"}),
        ("manage -- check", {"command": ["check"]}),
        ("restore 17:59", {"moment": "17:59"}),
        ("restore-files media/a data --at 17:59", {"paths": ["media/a", "data"], "at": "17:59"}),
        ("restore 2026-12-24 17:59:30", {"moment": "2026-12-24 17:59:30"}),
        ("restore 2026-12-24 17:59:30 CET --dry-run", {"moment": "2026-12-24 17:59:30 CET", "dry_run": True}),
        ("restore 17:59 -05:00", {"moment": "17:59 -05:00"}),
        ("restore 5:59 pm", {"moment": "5:59 pm"}),
        ("restore-files --at 2026-12-24 17:59 UTC DOCS", {"paths": ["DOCS"], "at": "2026-12-24 17:59 UTC"}),
        ("restore-files a --at=2026-12-24 17:59", {"paths": ["a"], "at": "2026-12-24 17:59"}),
        ("restore-files 2026-12-24 17:59 --at 18:00", {"paths": ["2026-12-24", "17:59"], "at": "18:00"}),
        ("logs --since 2026-12-24 17:59 web2", {"node": "web2", "since": "2026-12-24 17:59"}),
        ("logs --si 2026-12-24 --unt 2026-12-25 1:00", {"since": "2026-12-24", "until": "2026-12-25 1:00"}),
        ("manage report --at 2026-12-24 17:59", {"command": ["report", "--at", "2026-12-24", "17:59"]}),
        ("download", {"path": ""}),
        ("download logs", {"path": "logs"}),
        ("remove web2 web3", {"names": ["web2", "web3"]}),
    ],
)
def test_a_subcommand_and_its_values(line: str, values: dict[str, Any]) -> None:
    word, _, rest = line.partition(" ")
    assert parse(line).items() >= {"subcommand": word, **values}.items()
    common = "--deploy status --noinput --settings=shop -v 2"
    assert parse(f"{common} {line}") == parse(f"{word} {common} {rest}")


@pytest.mark.parametrize(
    ("line", "refusal"),
    [
        ("restrat web2", "Did you mean `litefs_deploy restart`?"),
        ("staging status", "--deployment staging status"),
        ("uninstall staging", "put --deployment before it"),
        ("revert", "Did you mean `litefs_deploy rollback`?"),
        ("deploy --noinput", "A deploy needs none."),
        ("createsuperuser", "`litefs_deploy manage createsuperuser`"),
        ("loaddata shop.json", "`litefs_deploy manage loaddata`"),
        ("stop web1 --accept-data-loss", "unrecognized arguments: --accept-data-loss"),
        ("--dry-run remove web2", "unrecognized arguments: --dry-run"),
        ("--node=web1", "unrecognized arguments: --node"),
        ("--update", "unrecognized arguments: --update"),
        ("site.test root@web1 -p 2200", "ssh://root@203.0.113.1:2200"),
        ("-p 2200 site.test root@web1", "ssh://root@203.0.113.1:2200"),
        ("site.test -p2200 root@web1", "ssh://root@203.0.113.1:2200"),
        ("site.test root@web1 --port=2200", "ssh://root@203.0.113.1:2200"),
        ("site.test -i key root@web1", "IdentityFile"),
    ],
)
def test_bad_input(line: str, refusal: str) -> None:
    with pytest.raises(CommandError, match=re.escape(refusal)):
        parse(line)


@pytest.mark.parametrize(
    ("machines", "is_refused"),
    [
        ("www.site.test web1.site.test web2.site.test", True),
        ("WWW.site.test root@10.0.0.1", True),
        ("other.test root@10.0.0.1 root@10.0.0.2 root@10.0.0.3", True),
        ("other.test 10.0.0.1 10.0.0.2", True),
        ("other.test third.test root@web1", True),
        ("web1.site.test web2.site.test web3.site.test", False),
        ("web1.site.test alias2 alias3", False),
        ("root@www.site.test 10.0.0.1 10.0.0.2", False),
        ("www.site.test", False),
    ],
)
def test_a_second_domain_among_the_machines(machines: str, is_refused: bool) -> None:
    first = dispatch._first_arguments(parse(f"site.test {machines}"))
    with pytest.raises(DeployError, match="takes one domain") if is_refused else nullcontext():
        first.check_one_domain()


def test_files_are_restored_on_the_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(managing, "manage", manage := Mock(return_value=0))
    restore_files = dispatch.FUNCTIONS["restore-files"]
    with pytest.raises(CommandError, match="Add a moment"):
        restore_files(Mock(), **parse("restore-files media/a"))
    restore_files(Mock(), **parse("restore-files media/a --at 17:59"))
    command, *arguments = manage.call_args.args[1]
    parsed = load_command_class("litefs_django", command).create_parser("", command).parse_args(arguments)
    assert (parsed.action, parsed.paths, parsed.at) == ("restore", ["media/a"], "17:59")


def test_each_subcommand_has_a_function() -> None:
    assert set(dispatch.FUNCTIONS) == {"deploy", *SUBCOMMANDS}


def test_the_value_of_an_option_is_no_subcommand() -> None:
    parser = Command().create_parser("", "litefs_deploy")
    # --verbosity takes only numbers.
    with_text = [each for each in parser._actions if each.nargs is None and each.type is None]
    assert len(with_text) > 5
    for action in with_text:
        options = parser.parse_args([action.option_strings[0], "status"])
        assert (getattr(options, action.dest), options.subcommand) == ("status", "deploy")


def test_manage_passes_abbreviations_on() -> None:
    assert parse("manage --d staging flush --no")["command"] == ["flush", "--no"]


def test_a_help_has_only_its_own_options(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse("manage --help")
    assert re.findall(r"(?m)^  (--[\w-]+)", capsys.readouterr().out) == ["--node", "--deployment", "--noinput"]


def test_a_keyword_that_the_subcommand_would_ignore() -> None:
    with pytest.raises(CommandError, match="--dry-run is only for a deploy"):
        parse("remove web2", dry_run=True)
    assert parse("status", dry_run=False)["subcommand"] == "status"
