"""System checks and litefs_check with Raft. On real nodes: tests/cluster/raft/test_raft_check.py."""

import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from litefs_django.checks import caches_sessions_uploads, configuration, machine
from litefs_django.cluster.peers.control import ControlServer
from litefs_django.conf import site_conf
from litefs_django.conf.parse import parse_settings
from litefs_django.diagnosis.checkup import check_health
from litefs_django.diagnosis.local_checkup import LocalState, check_relay_port, check_supervisor
from litefs_django.health.facts import gather_facts
from litefs_django.system import extras
from tests.support.machine import ROOT, SECRET, free_ports
from tests.unit.checks.registered import run_check
from tests.unit.cluster.raft.test_lease_status import state_json
from tests.unit.cluster.replication.test_unreplicated import save, write_ltx
from tests.unit.configuring import OURS, TWO_NODES, Configure, ids, run


def raft(count: int, **this: Any) -> dict[str, Any]:
    """Return LITEFS for `count` nodes; `this` updates the first one, which is this node."""
    nodes: dict[str, dict[str, Any]] = {
        f"web{number}": {"ADDRESS": f"10.0.0.{number}"} for number in range(1, count + 1)
    }
    nodes["web1"].update(this)
    return {"LEADER_ELECTION": "raft", "SECRET": SECRET, "NODE": "web1", "NODES": nodes, "FORWARDING": "replay"}


ALERTS = {"ALERTS": {"URLS": ["json://127.0.0.1:1"]}}


class TestExtra:
    """Missing packages are reported by name, without an ImportError."""

    @pytest.fixture(autouse=True)
    def _not_installed(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def find(name: str) -> object:
            return None if name == "apprise" else object()

        monkeypatch.setattr(extras, "find_spec", find)

    def test_system_check(self, configure: Configure) -> None:
        configure(raft(3) | ALERTS)
        (message,) = run()
        assert ids([message]) == ["E050"]
        assert message.msg == """LITEFS["ALERTS"]: 'URLS' needs apprise, which is not installed here."""
        assert str(message.hint).startswith('Run: pip install "apprise')

    @pytest.mark.parametrize(
        "command", [["litefs_run", "true"], ["litefs_status"], ["litefs_migrate", "--check"], ["litefs_config"]]
    )
    def test_commands(self, configure: Configure, command: list[str]) -> None:
        configure(raft(3) | ALERTS)
        with pytest.raises(CommandError, match='pip install "apprise'):
            call_command(*command)

    @pytest.mark.parametrize("litefs", [raft(3), {"ENABLED": False, **ALERTS}])
    def test_not_needed(self, configure: Configure, litefs: dict[str, Any]) -> None:
        configure(litefs)
        assert "E050" not in ids(run())


def test_missing_packages_cause_no_traceback(tmp_path: Path) -> None:
    (tmp_path / "project.py").write_text(
        f"SECRET_KEY = 'x'\nINSTALLED_APPS = ['litefs_django']\nLITEFS = {raft(3) | ALERTS!r}\n"
        f"DATABASES = {{'default': {OURS!r}}}\n"
    )
    code = (
        "import sys\n"
        "sys.modules['apprise'] = None\n"
        "from django.core.management import execute_from_command_line\n"
        "execute_from_command_line(['manage.py', 'litefs_run', '--', 'true'])"
    )
    done = subprocess.run(
        [sys.executable, "-P", "-c", code],  # the fork server refuses -P
        env={"DJANGO_SETTINGS_MODULE": "project", "PYTHONPATH": f"{tmp_path}:{ROOT}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    assert 'pip install "apprise' in done.stderr


@pytest.mark.parametrize(
    ("count", "warning"),
    [
        (1, None),
        (2, "2 nodes tolerate no more failures (0) than 1."),
        (3, None),
        (4, "4 nodes tolerate no more failures (1) than 3."),
        (5, None),
    ],
)
def test_even_number_of_voters(configure: Configure, count: int, warning: str | None) -> None:
    configure(raft(count))
    found = configuration.check_voters(None)
    assert [message.msg.partition("majority, so ")[2] for message in found] == ([warning] if warning else [])
    configure({**raft(count), "LEADER_ELECTION": "static", "PRIMARY": "web1"})
    assert configuration.check_voters(None) == []


@pytest.mark.parametrize(("readers", "is_warned"), [(0, False), (1, False), (2, True)])
def test_only_one_candidate(configure: Configure, readers: int, is_warned: bool) -> None:
    litefs = raft(3)
    for name in ["web2", "web3"][:readers]:
        litefs["NODES"][name]["PRIORITY"] = 0
    configure(litefs)
    expected = [True] if is_warned else []
    assert ["except 'web1'" in message.msg for message in configuration.check_candidates(None)] == expected


def test_witness_counts_as_voter(configure: Configure) -> None:
    litefs = raft(3)
    litefs["NODES"]["web3"]["WITNESS"] = True
    configure(litefs)
    assert configuration.check_voters(None) == []


def test_single_data_node_needs_no_shared_cache(configure: Configure) -> None:
    litefs = raft(3)
    configure(litefs)
    assert ids(run_check(caches_sessions_uploads.cache_warnings)) == ["W004"]
    for name in ("web2", "web3"):
        litefs["NODES"][name]["WITNESS"] = True
    configure(litefs)
    assert run_check(caches_sessions_uploads.cache_warnings) == []


def test_witness_needs_no_litefs(configure: Configure, tmp_path: Path) -> None:
    paths = {"DATA_PATH": str(tmp_path / "data"), "RUN_PATH": str(tmp_path / "run")}
    nowhere = {"MOUNT_PATH": "/proc/nowhere", "BINARY": "/nonexistent"}
    configure({**raft(3, WITNESS=True), **paths, **nowhere})
    for check in (machine.check_machine, machine.check_binary, machine.check_directories):
        assert check(None) == [], check
    configure({**raft(3), **paths, **nowhere})
    assert ids(machine.check_binary(None)) == ["E014"]


def test_litefs_run_options_for_witness(configure: Configure) -> None:
    configure(raft(3, WITNESS=True))
    with pytest.raises(CommandError, match=r'a witness \("WITNESS": True\)\. Start it with: litefs_run --witness$'):
        call_command("litefs_run", "true")
    finding = check_supervisor(site_conf.read(), LocalState(None, "none"))
    assert finding.level == "warning"
    assert "mount" not in finding.message
    assert finding.hint == "Run: manage.py litefs_run --witness"
    configure(raft(3))
    with pytest.raises(CommandError, match=r'Start it without --witness, or set "WITNESS": True\.'):
        call_command("litefs_run", "--witness")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["litefs_members", "--add", "b"], "a is the only member"),
        (["litefs_promote", "b", "--accept-data-loss"], r"""Set LITEFS\["PRIMARY"\] to 'b'"""),
    ],
)
def test_no_command_changes_a_fixed_primary(configure: Configure, command: list[str], message: str) -> None:
    configure(TWO_NODES)
    with pytest.raises(CommandError, match=message):
        call_command(*command)


@pytest.mark.parametrize("arguments", [[], ["web1"]])
def test_witness_cannot_become_primary(configure: Configure, arguments: list[str]) -> None:
    configure(raft(3, WITNESS=True))
    with pytest.raises(CommandError, match="'web1' is a witness and cannot be the primary"):
        call_command("litefs_promote", *arguments)


STATUS: dict[str, Any] = {
    "leader": "web2",
    "term": 7,
    "members": ["web1", "web2", "web3"],
    "reachable": ["web1", "web2", "web3"],
    "votes": True,
    "vote_status": "Any words.",
    "state": state_json("web3"),
}


@contextmanager
def node(run_path: Path, status: Mapping[str, Any], *, listens: bool = True) -> Iterator[Any]:
    """Yield the settings of a node whose supervisor reports this status of its lease process. The others are down."""
    relay, *others = free_ports(3)
    with ExitStack() as stack:
        server = ControlServer(run_path, {"status": lambda request, say: {"lease": status}})
        stack.enter_context(closing(server))
        if listens:
            stack.enter_context(socket.create_server(("127.0.0.1", relay)))
        this = {"ADDRESS": "127.0.0.1", "RELAY_PORT": relay}
        litefs = raft(3, **this)
        for name, port in zip(("web2", "web3"), others, strict=True):
            litefs["NODES"][name] = {"ADDRESS": "127.0.0.1", "RELAY_PORT": port}
        yield parse_settings({**litefs, "RUN_PATH": str(run_path)}, {})


def found(settings: Any, *, is_supervised: bool = True) -> list[tuple[str, str, str]]:
    state = LocalState(2 if is_supervised else None, "none")
    findings = [
        each
        for each in check_health(gather_facts(settings), state)
        if each.subject in ("lease", "voters", "unreplicated")
    ]
    findings.insert(0, check_relay_port(settings, is_supervised=is_supervised))
    assert all(finding.hint for finding in findings if finding.level != "ok")
    return [(finding.level, finding.subject, finding.message) for finding in findings]


HEALTHY_LEASE = "web3 holds the lease, web2 is the Raft leader (term 7)."


def test_healthy_cluster(tmp_path: Path) -> None:
    with node(tmp_path, STATUS) as settings:
        port, lease, voters = found(settings)
    assert (*port[:2], port[2].partition(" on ")[0]) == ("ok", "port", "the lease process listens")
    assert lease == ("ok", "lease", HEALTHY_LEASE)
    assert voters == ("ok", "voters", "connected to all 3 nodes")


def test_node_without_vote(tmp_path: Path) -> None:
    with node(tmp_path, {**STATUS, "votes": False}) as settings:
        *_, lease, _ = found(settings)
    assert lease == ("ok", "lease", f"{HEALTHY_LEASE} Any words.")


def test_no_leader(tmp_path: Path) -> None:
    status = {**STATUS, "leader": None, "state": state_json(None), "votes": False}
    with node(tmp_path, status) as settings:
        assert ("error", "lease") in {(level, subject) for level, subject, _ in found(settings)}


def test_dead_lease_process(tmp_path: Path) -> None:
    with node(tmp_path, {}, listens=False) as settings:
        findings = found(settings)
    assert [level for level, _, _ in findings] == ["error"] * 2
    assert findings[-1] == ("error", "lease", "The lease is unknown: The lease process of web1 does not answer.")


def test_stopped_node(tmp_path: Path) -> None:
    with node(tmp_path, STATUS, listens=False) as settings:
        level, _, message = found(settings, is_supervised=False)[0]
        assert (level, message.endswith("is free")) == ("ok", True)
    with node(tmp_path, STATUS) as settings:
        assert found(settings, is_supervised=False)[0][:2] == ("error", "port")


def test_unreplicated_transactions(tmp_path: Path) -> None:
    write_ltx(tmp_path, "db.sqlite3", 26)
    save(tmp_path, {"db.sqlite3": 25})
    settings = parse_settings({**raft(3), "DATA_PATH": str(tmp_path), "RUN_PATH": "/run/web1"}, {})
    (kept,) = (it for it in found(settings, is_supervised=False) if it[1] == "unreplicated")
    assert kept[0] == "warning"
    assert kept[2].startswith("Unreplicated: 1 transaction of db.sqlite3 (TXID 1a to 1a, 20")
