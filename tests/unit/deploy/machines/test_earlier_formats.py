"""The files of a machine in each earlier machine format open, and are converted.

frozen/ has them as the release of that format has written them, for one site: its database is shop.sqlite3, it has a
backup, and a deploy has replaced its API_KEY "leaked". Where a format has intents, an operation is unfinished.
"""

import json
import re
import shutil
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.deployed_secrets import DeployedSecrets
from litefs_django.deploy.node_settings import SHARED_STORAGE
from litefs_django.deploy.rollout import upgrading
from litefs_django.deploy.rollout.history import History
from tests.unit.deploy.checkout import Checkout
from tests.unit.deploy.disk import Disk, read, write

FROZEN = Path(__file__).parents[1] / "frozen"
GENERATION = 1800000000  # that of the frozen intents
SITE = """
    MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "/media/"
    DATABASES["default"]["NAME"] = BASE_DIR / "renamed_since.sqlite3"
"""
PRINT = (
    "print({alias: str(name) for alias, name in settings.ONLINE_NAMES.items()}, "
    'settings.ONLINE_LITEFS["BACKUP"], settings.STORAGES["default"]["BACKEND"])'
)

each_format = pytest.mark.parametrize("format", [3, 6, 7, 10, 11, 14, 15])


def frozen_machine(directory: Path, format: int, generation: int = GENERATION) -> tuple[Cluster, Disk]:
    """Return a cluster of one machine, whose current release is the frozen one."""
    frozen = FROZEN / str(format)
    disk = Disk(directory / "web1", directory / "state")
    disk.limit = f"CONFIG={directory / 'config'}; hostname() {{ :; }}; ss() {{ :; }}; systemctl() {{ echo inactive; }}"
    write(directory, {"config/secrets": "export NODE=web1\nexport SECRET_KEY=k\nexport LITEFS_SECRET=s\n"})
    release = disk.root / "releases" / json.loads((frozen / "release.json").read_text())["id"]
    shutil.copytree(frozen, release, ignore=shutil.ignore_patterns("intent.json", "*.txt"))
    write(release, {"site/litefs_settings.py": (frozen / "litefs_settings.txt").read_text(), "installed": ""})
    with tarfile.open(release / "archive.tar.gz", "w:gz") as archive:
        archive.add(release / "site", "site")
    if (frozen / "intent.json").exists():
        shutil.copy(frozen / "intent.json", disk.root)
    (disk.root / "current").symlink_to(release)
    write(disk.root, {"generation": str(generation)})
    disk.read_facts()
    cluster = Cluster(DeploySettings(domains=["site.test"], machines={}), Mock(options=[]))
    cluster.machines = [disk]
    return cluster, disk


@each_format
def test_the_history(tmp_path: Path, format: int) -> None:
    cluster, disk = frozen_machine(tmp_path, format)
    history = History(cluster)
    assert upgrading.must_stop_all(cluster)
    assert history.deployed == history.good == disk.read_release(disk.facts.current).id
    assert cluster.next_generation() > GENERATION
    if format < 7:
        assert cluster.unfinished is None
    else:
        assert cluster.unfinished is not None
        assert cluster.unfinished.hint.endswith("litefs_deploy")  # no subcommand runs before the upgrade


def test_an_intent_from_before_a_switch_of_machine_format_6(tmp_path: Path) -> None:
    cluster, _ = frozen_machine(tmp_path, 7, generation=GENERATION + 1)
    assert (cluster.unfinished, History(cluster).is_switched) == (None, True)


@each_format
def test_the_secrets(tmp_path: Path, format: int) -> None:
    cluster, disk = frozen_machine(tmp_path, format)
    secrets = DeployedSecrets.of(cluster, disk.read_release(disk.facts.current))
    assert (secrets.variables, secrets.generated_key) == ({"API_KEY": 'it is "old"'}, "k")
    # Earlier ones record replaced values with another key, or not at all.
    assert secrets.losses({"API_KEY": "leaked"}, []) == ([] if format < 11 else ["return API_KEY to an earlier value"])
    assert set(secrets.replaced) < set(secrets.replace_by({"API_KEY": "newer"}).replaced)


@each_format
def test_only_the_shared_directory_has_its_uploads(tmp_path: Path, format: int) -> None:
    _, disk = frozen_machine(tmp_path, format)
    assert disk.read_release(disk.facts.current).shares_uploads == (format >= 11)


@pytest.mark.slow
def test_the_written_files_of_machine_format_3(tmp_path: Path) -> None:
    _, disk = frozen_machine(tmp_path, 3)
    old = disk.root / "releases" / disk.facts.current
    (old / "installed").touch()
    disk.pass_time()
    write(old, {"site/media/a.txt": "an upload", "site/note.txt": "a note"})

    site = disk.install("new", shared={"MEDIA_ROOT": "media"})
    assert "site/note.txt" in disk.switch("new")
    assert read(site / "media") == {"a.txt": "an upload"}
    assert read(disk.state / "rescued" / old.name) == {"site/note.txt": "a note"}


@pytest.mark.slow
@each_format
def test_the_settings_file(checkout: Checkout, format: int) -> None:
    text = (FROZEN / f"{format}/litefs_settings.txt").read_text()
    checkout.add({"shop/settings.py": SITE, "litefs_settings.py": text})
    checkout.pretend_deployed()
    result = checkout.deploy()
    if format < 7:
        assert "does not call configure_machine()" in result.refusal
        (checkout.path / "litefs_settings.py").write_text(re.sub(r"(?s)\nDEBUG = False\n.*", "", text))
        checkout.follow(result)
        result = checkout.deploy()
    assert result.has_begun, result.refusal
    assert checkout.printed_on_machine(PRINT) == f"{{'default': 'shop.sqlite3'}} s3://bucket/shop {SHARED_STORAGE}"
