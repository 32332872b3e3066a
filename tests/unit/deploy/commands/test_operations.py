"""The parts of the operations that need no machine. The stories of tests/system/deploy run them all."""

import io
import json
import tarfile
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from litefs_django.deploy.commands import download, maintenance, removing, upgrade_os
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import Status
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.machine_list import copy_without_machines, without_machines
from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.rollout import starting
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.installing import enroll_machines
from litefs_django.deploy.rollout.steps import Choices, Rollout
from litefs_django.health.rules import Rule
from litefs_django.system.json_records import from_json
from tests.support.messages import ON_YOUR_COMPUTER, RETIRED
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.deploy.disk import Disk, write

QUIET = Console(Mock(), Mock(), is_interactive=False, verbosity=0)
SETTINGS = """LITEFS_DEPLOY = {  # für web2
    "MACHINES": {
        "web1": "root@a",
        'web2': "root@b",  # in Zürich
        "web3": "root@c", "web4": "root@d"
    },
    "WITNESSES": ["web2", "web4"],
}
LITEFS["NODES"]["web2"]["PRIORITY"] = 0
nodes["web3"]["PRIORITY"] = 2
LITEFS_DEPLOY["MACHINES"]["web3"] = "root@e"
STORAGES["web2"]["NAME"] = "web2"
"""


def test_machines_leave_the_settings() -> None:
    assert without_machines(SETTINGS, []) == SETTINGS
    assert without_machines(SETTINGS, ["web2", "web3"]).splitlines() == [
        "LITEFS_DEPLOY = {  # für web2",
        '    "MACHINES": {',
        '        "web1": "root@a",',
        '        "web4": "root@d"',
        "    },",
        '    "WITNESSES": ["web4"],',
        "}",
        'STORAGES["web2"]["NAME"] = "web2"',
    ]


@pytest.mark.parametrize(
    "entry",
    [
        '"web2": ("root@b"),',
        '(("web2")): (("root@b")),  # old (slow)',
        '"web2": (\n        "root@"  # a (long) one\n        "b"  # :)\n    ),',
        '"web2": address("b"),  # :)',
    ],
)
def test_an_entry_leaves_with_its_parentheses(entry: str) -> None:
    before = 'LITEFS_DEPLOY = ({"MACHINES": {\n    "web1": ("root@a"),  # :(\n'
    text = f'{before}    {entry}\n}}, "WITNESSES": [("web2")]}})\n'
    assert without_machines(text, ["web2"]) == f'{before}}}, "WITNESSES": []}})\n'


@pytest.mark.parametrize(
    ("before", "after"),
    [('("w",)', "[]"), ('("a", "w")', '["a", ]'), ('("w", "a")', '["a"]'), ('("a",)', '("a",)')],
)
def test_a_witness_leaves_a_tuple(before: str, after: str) -> None:
    text = 'LITEFS_DEPLOY = {"WITNESSES": %s}\n'
    assert without_machines(text % before, ["w"]) == text % after


def pack(directory: Path, changes: dict[str, str]) -> dict[str, str]:
    """Write a release to old.tar, and return its files."""
    fields: dict[str, Any] = dict.fromkeys(("id", "venv", "fingerprint", "domain", "check_path", "later"), "a")
    fields |= {"packages": [], "workers": []}
    files = {
        "release.json": json.dumps(fields | {"nodes": ["web1", "web2", "web22"], "readers": ["web2"]}),
        "fingerprint": "a",
        "web1/public.Caddyfile": "reverse_proxy web2.litefs.internal:20205 web22.litefs.internal:20205 {",
        "site/src/litefs_settings.py": SETTINGS,
        "site/Caddyfile": " web2.litefs.internal:20205",
    } | changes
    write(directory / "old", files)
    with tarfile.open(directory / "old.tar", "w") as tar:
        for name in files:
            tar.add(directory / "old" / name, name)
    return files


def caddyfile_without_web2(directory: Path, text: str) -> str:
    pack(directory, {"web1/public.Caddyfile": text})
    copy_without_machines(directory / "old.tar", directory / "new.tar", ["web2"])
    with tarfile.open(directory / "new.tar") as tar:
        return tar.extractfile("web1/public.Caddyfile").read().decode()


def test_a_peer_leaves_the_real_template(tmp_path: Path) -> None:
    leaving = "web2.litefs.internal:20205"
    staying = ["web22.litefs.internal:20205", "old-web2.litefs.internal:20205"]
    before = render(tmp_path, "public.Caddyfile", {"peers": [leaving, *staying]})
    expected = render(tmp_path, "public.Caddyfile", {"peers": staying})
    # The number of retries stays.
    assert caddyfile_without_web2(tmp_path, before) == expected.replace("lb_retries 8", "lb_retries 9")


@pytest.mark.parametrize("word", ["\t{}", "  {}", " https://{}", ' "{}"'])
def test_a_peer_leaves_an_own_template(tmp_path: Path, word: str) -> None:
    leaving = word.format("web2.litefs.internal:20205")
    staying = word.format("web22.litefs.internal:20205")
    assert caddyfile_without_web2(tmp_path, f"reverse_proxy{leaving}{staying} {{") == f"reverse_proxy{staying} {{"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ('A = {"MACHINES": {"web22": "c", "web2": "b"  # old\n, "web1": "a"}}', "would make the settings invalid"),
        ('A = {"MACHINES": {"web22": "c", **others}}', "so web2 cannot be removed"),
        ('A = {"MACHINES": {"web22": "c", **others}, "WITNESSES": ["web2"]}', "so web2 cannot be removed"),
        ('A["MACHINES"]["web22"] = "c"\nB["NODES"]["web2"]["PRIORITY"] = 0', "so web2 cannot be removed"),
    ],
)
def test_a_release_whose_settings_cannot_be_edited(tmp_path: Path, settings: str, message: str) -> None:
    pack(tmp_path, {"site/src/litefs_settings.py": settings})
    with pytest.raises(DeployError, match=message):
        copy_without_machines(tmp_path / "old.tar", tmp_path / "new.tar", ["web2", "web22"])


def test_machines_leave_a_release(tmp_path: Path) -> None:
    files = pack(tmp_path, {})
    release = copy_without_machines(tmp_path / "old.tar", tmp_path / "new.tar", ["web2"])
    assert (release.nodes, release.readers, release.venv) == (["web1", "web22"], [], "a")
    assert "a" not in (release.id, release.fingerprint)
    with tarfile.open(tmp_path / "new.tar") as tar:
        found = {entry.name: tar.extractfile(entry).read().decode() for entry in tar}
    assert json.loads(found["release.json"])["later"] == "a"
    assert found == files | {
        "release.json": found["release.json"],
        "fingerprint": release.fingerprint,
        "web1/public.Caddyfile": "reverse_proxy web22.litefs.internal:20205 {",
        "site/src/litefs_settings.py": without_machines(SETTINGS, ["web2"]),
    }
    with pytest.raises(DeployError, match="computes its machines, so web22 cannot be removed"):
        copy_without_machines(tmp_path / "old.tar", tmp_path / "new.tar", ["web22"])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "refusal"),
    [
        (["logs", "web9"], "There is no node 'web9'. Choose from: web1."),
        (["remove", "web9"], "There is no node 'web9'. Choose from: web1."),
        (["remove", "web1"], "web1 is the last machine"),
        (["download", "shop"], "`litefs_deploy download shop`: this path already exists."),
        (["--balancer"], "Name the domain, and then the machines."),
    ],
)
def test_bad_input(checkout: Checkout, arguments: list[str], refusal: str) -> None:
    checkout.deploy(*FIRST)
    checkout.pretend_deployed()
    text = (checkout.path / "litefs_settings.py").read_text()
    assert checkout.deploy(*arguments).refusal.startswith(refusal)
    assert (checkout.path / "litefs_settings.py").read_text() == text


@pytest.mark.slow
def test_commands_for_nodes_on_the_owners_computer(checkout: Checkout, tmp_path: Path) -> None:
    checkout.deploy(*FIRST)
    assert checkout.manage("litefs_promote", "web2").refusal.endswith("litefs_deploy manage litefs_promote web2\n")
    restore = ("litefs_restore", "default", "--output=new")
    assert "Add --url." in checkout.manage(*restore).refusal
    assert "has no backup of 'db.sqlite3'" in checkout.manage(*restore, f"--url=file://{tmp_path}").refusal


def test_a_download_writes_only_plain_files_below_its_directory(tmp_path: Path) -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w|") as tar:
        for name, kind in (("./media/a", tarfile.REGTYPE), ("../b", tarfile.REGTYPE), ("c", tarfile.SYMTYPE)):
            entry = tarfile.TarInfo(name)
            entry.type = kind
            entry.linkname = "/"
            entry.size = 2000 if kind == tarfile.REGTYPE else 0
            tar.addfile(entry, io.BytesIO(bytes(2000)))
    download._extract(archive, tmp_path / "in")
    assert [path.relative_to(tmp_path).as_posix() for path in sorted(tmp_path.rglob("*"))] == [
        "in",
        "in/media",
        "in/media/a",
    ]
    with pytest.raises(DeployError, match="incomplete"):
        download._extract(io.BytesIO(archive.getvalue()[:1000]), tmp_path / "short")


def test_a_download_keeps_only_links_that_stay_inside(tmp_path: Path) -> None:
    inner = {"media/d/root": "..", "media/latest": "d/a"}
    outer = {"media/db": "../db.sqlite3", "media/chain": "d/root/..", "media/out": str(tmp_path), "media/out/b": "d"}
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w|") as tar:
        for name, target in (outer | inner).items():
            entry = tarfile.TarInfo(name)
            entry.type = tarfile.SYMTYPE
            entry.linkname = target
            tar.addfile(entry)
        tar.addfile(tarfile.TarInfo("media/d/a"), io.BytesIO())
    warnings = download._extract(archive, tmp_path / "in")
    assert [warning.split("'")[1] for warning in warnings] == list(outer)
    assert {name: str((tmp_path / "in" / name).readlink()) for name in inner} == inner
    assert list(tmp_path.iterdir()) == [tmp_path / "in"]


def test_a_download_for_development_writes_through_no_link(tmp_path: Path) -> None:
    for name in ("media", "outside"):
        (tmp_path / name).mkdir()
    (tmp_path / "media/trap").symlink_to("../outside")
    for source in (tmp_path / "first", tmp_path / "second"):
        for name in ("d", "trap"):
            (source / name).mkdir(parents=True)
            (source / name / "a").touch()
        (source / "inner").symlink_to("d")
        (source / "outer").symlink_to("../outside")
        download._merge(Mock(), source, tmp_path / "media", "old")
        assert sorted(path.name for path in (tmp_path / "media").rglob("*")) == ["a", "d", "inner", "trap"]
    assert not list((tmp_path / "outside").iterdir())


def test_a_replaced_database_keeps_its_wal(tmp_path: Path) -> None:
    for name in ("new", "db.sqlite3", "db.sqlite3-wal"):
        (tmp_path / name).write_text(name)
    download._put(tmp_path / "new", tmp_path / "db.sqlite3", "old", ("-wal", "-shm"))
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "db.sqlite3": "new",
        "db.old.sqlite3": "db.sqlite3",
        "db.old.sqlite3-wal": "db.sqlite3-wal",
    }


def test_a_kept_database_is_not_overwritten(tmp_path: Path) -> None:
    for name in ("first", "second", "db"):
        (tmp_path / name).write_text(name)
    download._put(tmp_path / "first", tmp_path / "db", "old", ("-wal",))
    with pytest.raises(DeployError, match="download DIRECTORY"):
        download._put(tmp_path / "second", tmp_path / "db", "old", ("-wal",))
    assert (tmp_path / "db.old").read_text() == "db"


def test_a_node_keeps_its_data_unless_another_one_takes_over(monkeypatch: pytest.MonkeyPatch) -> None:
    machine, console = Mock(is_witness=False), Mock()
    console.step.return_value = Mock(__enter__=Mock(), __exit__=Mock(return_value=False))
    cluster = Mock(find=lambda name: machine, running=[machine, Mock(is_witness=False, ask=lambda name: "1")])
    cluster.wait_until_healthy.side_effect = DeployError
    monkeypatch.setattr(maintenance, "require_space", Mock())
    with pytest.raises(DeployError, match="It keeps its data"):
        maintenance.resync(cluster, console, "web1")
    assert [call.args[0] for call in machine.change.call_args_list] == ["stop", "restart"]


MakeCluster = Callable[..., Cluster]


@pytest.fixture
def changes() -> list[str]:
    return []


@pytest.fixture
def deployed(monkeypatch: pytest.MonkeyPatch, changes: list[str]) -> MakeCluster:
    """Makes a cluster whose machines only note their `changes`. The first ones are the voters."""

    def change(machine: Machine, *call: str, **options: object) -> str:
        changes.append(f"{machine.name} {call[-1] if call[0] == 'run' else call[0]}")
        return "yes"

    def make(count: int = 3, *, voters: int = 3, primary: str = "web1") -> Cluster:
        addresses = {f"web{number}": f"10.0.0.{number}" for number in range(1, count + 1)}
        cluster = Cluster(DeploySettings(domains=["site.test"], machines=addresses, balancer=True), Mock())
        common = Facts(domains=["site.test"], secret_key="k", litefs_secret="s", current="a", generation=1)
        for machine in cluster.machines:
            machine.resolved_address = machine.destination
            machine.facts = replace(common, node=machine.name, service="active")
        node = {"answers": True, "candidate": True, "positions": {}}
        status = {
            "nodes": [node | {"name": name, "role": "primary" if name == primary else "replica"} for name in addresses],
            "lease": {"voters": {f"web{number}": True for number in range(1, voters + 1)}},
        }
        cluster.status = from_json(Status, status)
        return cluster

    monkeypatch.setattr(Machine, "change", change)
    monkeypatch.setattr(Machine, "task", Mock(return_value=[]))
    monkeypatch.setattr(Cluster, "read_status", Mock())
    monkeypatch.setattr(Cluster, "wait_until_healthy", Mock())
    return make


def test_a_server_that_fails_with_the_new_secret_blocks_no_deploy(
    deployed: MakeCluster, changes: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "await_servers", Mock(side_effect=DeployError("has missed a deploy")))
    with pytest.raises(DeployError, match="has missed a deploy"):
        maintenance.change_secret(deployed(), MagicMock())
    assert sorted(changes[-3:]) == [f"web{number} remove_next_secret" for number in (1, 2, 3)]


def check_machines(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the refusal."""
    for check in ("_check_system", "_check_ports", "check_firewalls"):
        monkeypatch.setattr(preflight, check, Mock())
    try:
        preflight.check_machines(cluster)
    except DeployError as error:
        return str(error)
    return ""


def test_only_the_locked_out_machine_is_refused(deployed: MakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = deployed()
    cluster.machines[0].facts = replace(cluster.machines[0].facts, litefs_secret="old")
    refusal = check_machines(cluster, monkeypatch)
    assert refusal.count("belongs to another cluster") == 1
    assert "web1 (10.0.0.1) belongs to another cluster than web2" in refusal


def test_a_replaced_machine_returns_only_after_a_reinstallation(
    deployed: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = deployed()
    first, second, _ = cluster.machines
    first.facts = replace(first.facts, hosts={"web2": "10.0.0.2"})
    old = second.facts
    second.resolved_address, second.facts = "10.0.0.9", Facts()
    enroll_machines(cluster, {})
    second.resolved_address, second.facts = "10.0.0.2", old
    assert f"web2 (10.0.0.2) {RETIRED}" in check_machines(cluster, monkeypatch)
    second.facts = Facts()
    enroll_machines(cluster, {})
    second.facts = replace(old, retired=second.facts.retired)
    assert check_machines(cluster, monkeypatch) == ""


@pytest.mark.parametrize("primary", ["web1", ""])
def test_only_abandon_lost_without_a_primary_drops_members(
    deployed: MakeCluster, primary: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = deployed(voters=4, primary=primary)
    cluster.is_abandoning = True
    assert check_machines(cluster, monkeypatch).startswith("web4 is a member") == bool(primary)


@pytest.mark.parametrize(("system", "is_refused"), [("debian 11", True), ("ubuntu 22.04", True), ("debian", False)])
def test_a_system_whose_python_is_too_old_for_root(deployed: MakeCluster, system: str, is_refused: bool) -> None:
    (machine,) = deployed(1).machines
    machine.facts = Facts(os=system, os_family=["debian"], has_systemd=True, has_fuse=True, architecture="x86_64")
    with pytest.raises(DeployError, match="too old") if is_refused else nullcontext():
        preflight._check_system(machine)


def test_a_new_machine_makes_no_majority(deployed: MakeCluster) -> None:
    cluster = deployed(primary="")
    lost, new, survivor = cluster.machines
    lost.facts, new.facts = Facts(), Facts(node=new.name)
    cluster.machines, cluster.absent, cluster.status = [new, survivor], {lost: Unreachable()}, Status()
    with pytest.raises(DeployError, match="Give web1 the address of a new machine"):
        removing.find_lost(cluster, Mock())


def after_failed_repair(release: str) -> Facts:
    intent = Intent(generation=2, target=release, previous="a", last_good="a")
    return Facts(generation=1, current=release, previous="a", last_served="a", intent=intent)


def test_a_failed_repair_keeps_the_way_back(deployed: MakeCluster) -> None:
    cluster = deployed(1)
    cluster.machines[0].facts = after_failed_repair("failed")
    assert History(cluster).plan("next").previous == "a"


def older_rollout(cluster: Cluster) -> Rollout:
    unused: dict[str, Any] = dict.fromkeys(("origin", "archive", "site", "environment", "dns", "data", "is_new_site"))
    return Rollout(cluster=cluster, console=QUIET, choices=Choices(), release=Mock(id="older"), backup=None, **unused)


@pytest.mark.parametrize(
    ("later", "error"),
    [({"names": ["shop.0002"]}, r"this release lacks: shop\.0002"), (Unreachable("gone"), "gone"), (DeployError(), "")],
)
def test_a_repair_with_an_older_checkout(
    deployed: MakeCluster, later: object, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A release that cannot start cannot be asked for its migrations."""
    cluster = deployed(primary="")
    monkeypatch.setattr(starting, "start_nodes", lambda *_, **__: setattr(cluster, "status", deployed().status))
    monkeypatch.setattr(Machine, "task", Mock(side_effect=[["shop.0001"], later]))
    rollout = older_rollout(cluster)
    with pytest.raises(DeployError, match=error) if error else nullcontext():
        rollout.restart_site(is_upgrade=False)


def test_a_repeated_repair_with_an_older_checkout(deployed: MakeCluster) -> None:
    cluster = deployed(1)
    machine: Any = cluster.machines[0]
    machine.facts = after_failed_repair("older")
    machine.task = Mock(side_effect=[["shop.0001"], {"names": ["shop.0002"]}])
    rollout = older_rollout(cluster)
    with pytest.raises(DeployError, match=r"this release lacks: shop\.0002"):
        rollout.check_tables()
    assert machine.task.call_args.args == ("a", "plan_way_back")


@pytest.mark.parametrize(("code", "reported"), [(3, 3), (255, 1)])
def test_no_exit_code_of_the_site_looks_like_a_lost_connection(code: int, reported: int, tmp_path: Path) -> None:
    disk = Disk(tmp_path / "web1", tmp_path / "state")
    disk.install("a")
    with pytest.raises(DeployError, match=f"^On web1:\nexit code {reported}$"):
        disk.change("run", "a", "sh", "-c", f"exit {code}")


def test_nodes_that_only_read_replace_no_voter(deployed: MakeCluster) -> None:
    removing.check_voters(deployed(4), Mock(), ["web4"])
    removing.check_voters(deployed(4), Mock(), ["web2", "web3"])
    with pytest.raises(DeployError, match="Only web1 and web2 would vote"):
        removing.check_voters(deployed(4), Mock(), ["web3"])
    console = MagicMock(confirm=Mock(side_effect=DeployError))
    with pytest.raises(DeployError):
        upgrade_os.update(deployed(3, voters=2), console)
    assert "cannot save anything" in console.confirm.call_args.args[0]


def test_the_primary_hands_over_before_its_update(
    deployed: MakeCluster, changes: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in ("_wait_for_visitors", "_reboot", "await_servers"):
        monkeypatch.setattr(upgrade_os, step, Mock())
    upgrade_os.update(deployed(), MagicMock())
    assert changes[-3:] == ["web1 turn_visitors_away", "web2 litefs_promote", "web1 upgrade"]
    assert sum("promote" in change for change in changes) == 1


def test_a_download_takes_no_file_of_this_computer(
    deployed: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key").write_text("private")
    monkeypatch.setattr(Machine, "task", Mock(return_value={"default": "../key"}))
    monkeypatch.setattr(Machine, "download", Mock())
    monkeypatch.setattr(download, "_extract", Mock(return_value=[]))
    with pytest.raises(DeployError, match=r"lacks the database '\.\./key'"):
        download._fetch(deployed(), MagicMock(), tmp_path / "files")


@pytest.mark.parametrize(
    ("rule", "arguments"),
    [
        (Rule.SERVER_DOWN, " restart web2"),
        (Rule.REPLICA_DIFFERS, " resync web2"),
        (Rule.UNREPLICATED, " manage --node web2 litefs_status --dismiss"),
        (Rule.NODE_FAULT, " logs web2"),
        (Rule.NOT_MEMBER, ""),
    ],
)
def test_fixes_on_a_deployed_site(rule: Rule, arguments: str, monkeypatch: pytest.MonkeyPatch) -> None:
    by_hand = rule.problem("", "web2").hint
    monkeypatch.setenv("LITEFS_DEPLOYED", "1")
    assert rule.problem("", "web2").hint == f"{by_hand} {ON_YOUR_COMPUTER} manage.py litefs_deploy{arguments}"


@pytest.mark.exhaustive
def test_other_packages(checkout: Checkout) -> None:
    connectors = {"default": {"CONNECTOR": "dbbackup.db.sqlite.SqliteCPConnector"}}
    dbbackup = f'INSTALLED_APPS += ["dbbackup"]\nDBBACKUP_CONNECTORS = {connectors}'
    checkout.add({"dbbackup/__init__.py": "", "shop/settings.py": dbbackup})
    assert "W015" in checkout.deploy(*FIRST, "--dry-run").warnings


@pytest.mark.slow
@pytest.mark.parametrize("module", ["wsgi", "asgi"])
def test_a_thread_that_the_server_starts(checkout: Checkout, module: str) -> None:
    """It is no daemon, and must not keep a command from ending."""
    checkout.add({"shop/settings.py": 'ASGI_APPLICATION = "shop.asgi.application"'})
    checkout.add({f"shop/{module}.py": "import signal, threading\nthreading.Thread(target=signal.pause).start()"})
    assert "each process of each node: _signal.pause." in checkout.deploy(*FIRST, "--dry-run").stdout
    assert "W016" in checkout.manage("litefs_check", "--site").stdout
