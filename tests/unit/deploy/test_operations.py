"""The parts of the operations that need no machine. tests/system/deploy/test_first_year.py runs them all."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django._litefs.health.rules import Rule
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.operations import download, nodes
from litefs_django.deploy.operations.machine_list import without_machines
from tests.unit.deploy.checkout import FIRST, Checkout

SETTINGS = """LITEFS_DEPLOY = {  # für web2
    "MACHINES": {
        "web1": "root@a",
        'web2': "root@b",  # in Zürich
        "web3": "root@c", "web4": "root@d"
    },
    "WITNESSES": ["web2", "web4"],
}
LITEFS["NODES"]["web2"]["PRIORITY"] = 0
NAME = "web2"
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
        'NAME = "web2"',
    ]


@pytest.mark.parametrize(
    ("arguments", "refusal"),
    [
        (["--stop=web1", "--update"], "--update and --stop cannot be combined."),
        (["--status", "--keep-serving"], "--status and --keep-serving cannot be combined."),
        (["--node=web1"], "--node is only for --logs and --manage."),
        (["--node=web9", "--logs"], "There is no node 'web9'. Choose from: web1."),
        (["--remove", "web9"], "There is no node 'web9'. Choose from: web1."),
        (["--remove", "web1"], "web1 is the last machine"),
        (["--download=shop"], "--download shop: this path already exists."),
        ([*FIRST, "--update"], "--update takes the machines from litefs_settings.py."),
    ],
)
def test_bad_input(checkout: Checkout, arguments: list[str], refusal: str) -> None:
    checkout.deploy(*FIRST)
    checkout.pretend_deployed()
    text = (checkout.path / "litefs_settings.py").read_text()
    assert checkout.deploy(*arguments).refusal.startswith(refusal)
    assert (checkout.path / "litefs_settings.py").read_text() == text


def test_commands_for_nodes_on_the_owners_computer(checkout: Checkout, tmp_path: Path) -> None:
    checkout.deploy(*FIRST)
    assert checkout.manage("litefs_promote", "web2").refusal.endswith("litefs_deploy --manage litefs_promote web2\n")
    restore = ("litefs_restore", "default", "--output=new")
    assert "Add --url." in checkout.manage(*restore).refusal
    assert "has no backup of 'db.sqlite3'" in checkout.manage(*restore, f"--url=file://{tmp_path}").refusal


def test_a_download_writes_only_plain_files_below_its_directory(tmp_path: Path) -> None:
    archive = io.BytesIO()
    archive.write(b"Welcome!\narchive:\n")
    with tarfile.open(fileobj=archive, mode="w|") as tar:
        for name, kind in (("./media/a", tarfile.REGTYPE), ("../b", tarfile.REGTYPE), ("c", tarfile.SYMTYPE)):
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname, entry.size = kind, "/", 2000 * (kind == tarfile.REGTYPE)
            tar.addfile(entry, io.BytesIO(bytes(2000)))
    download._extract(archive, tmp_path / "in")
    assert [path.relative_to(tmp_path).as_posix() for path in sorted(tmp_path.rglob("*"))] == [
        "in",
        "in/media",
        "in/media/a",
    ]
    with pytest.raises(DeployError, match="incomplete"):
        download._extract(io.BytesIO(archive.getvalue()[:1000]), tmp_path / "short")


def test_a_replaced_database_keeps_its_wal(tmp_path: Path) -> None:
    for name in ("new", "db.sqlite3", "db.sqlite3-wal"):
        (tmp_path / name).write_text(name)
    download._put(tmp_path / "new", tmp_path / "db.sqlite3", "old", ("-wal", "-shm"))
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "db.sqlite3": "new",
        "db.old.sqlite3": "db.sqlite3",
        "db.old.sqlite3-wal": "db.sqlite3-wal",
    }


def test_a_node_keeps_its_data_unless_another_one_takes_over(monkeypatch: pytest.MonkeyPatch) -> None:
    machine, console = Mock(is_witness=False), Mock()
    console.step.return_value = Mock(__enter__=Mock(), __exit__=Mock(return_value=False))
    cluster = Mock(find=lambda name: machine, running=[machine, Mock(is_witness=False, ask=lambda name: "1")])
    cluster.wait_until_healthy.side_effect = DeployError
    monkeypatch.setattr(nodes, "require_space", Mock())
    with pytest.raises(DeployError, match="It keeps its data"):
        nodes.resync(cluster, console, "web1")
    assert [call.args[0] for call in machine.change.call_args_list] == ["stop", "restart"]


@pytest.mark.parametrize(
    ("rule", "arguments"),
    [
        (Rule.NODE_DOWN, " --restart web2"),
        (Rule.SERVER_DOWN, " --restart web2"),
        (Rule.REPLICA_DIFFERS, " --resync web2"),
        (Rule.UNREPLICATED, " --node web2 --manage litefs_status --dismiss"),
        (Rule.NODE_FAULT, " --node web2 --logs"),
        (Rule.NOT_MEMBER, ""),
    ],
)
def test_fixes_on_a_deployed_site(rule: Rule, arguments: str, monkeypatch: pytest.MonkeyPatch) -> None:
    by_hand = rule.problem("", "web2").hint
    monkeypatch.setenv("LITEFS_DEPLOYED", "1")
    assert rule.problem("", "web2").hint == f"{by_hand} On your computer: manage.py litefs_deploy{arguments}"


def test_other_packages(checkout: Checkout) -> None:
    assert checkout.deploy(*FIRST, "--dry-run").warnings.isdisjoint({"W015", "W016"})
    start = "def start():\n    BackgroundScheduler().start()"
    checkout.add({"shop/management/commands/jobs.py": start, "shop/old.py": "# BackgroundScheduler()"})
    assert "W016" not in checkout.manage("litefs_check", "--site").stdout
    checkout.add(
        {"shop/jobs.py": start, "dbbackup/__init__.py": "", "shop/settings.py": 'INSTALLED_APPS += ["dbbackup"]'}
    )
    assert checkout.deploy(*FIRST, "--dry-run").warnings >= {"W015", "W016"}
    found = checkout.manage("litefs_check", "--site").stdout
    assert "(litefs_django.W015) django-dbbackup" in found
    assert "shop/jobs.py: a scheduler" in found
