"""The hashes by which a deploy decides what it installs and restarts."""

import gzip
import re
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.intent import Origin
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.release import Release, ReleaseBuilder, digest
from litefs_django.deploy.packing.resolving import Resolution
from tests.unit.deploy.disk import write
from tests.unit.deploy.packages import PYTHON

DEPLOY = DeploySettings(domains=["site.test"], machines={"web1": "root@web1"}, schedule={"clearsessions": "daily"})
IDS = ("id", "venv", "fingerprint")


def pack(project: Path, secret: str = "secret", line: str = "a==1", pylock: str = "", **changes: Any) -> Release:
    site = Site(
        project=project,
        deploy=DEPLOY,
        environment={},
        import_paths=[],
        node_settings={},
        run_path="/run/litefs-site",
        stop_timeout=10,
        extras=[],
        application="shop.wsgi.application",
        is_asgi=False,
        static_prefix="",
        stores_uploads=False,
        media_root="",
        not_uploads=[],
    )
    builder = ReleaseBuilder(
        replace(site, **changes), Resolution(project, [line], PYTHON, pylock), {"manage.py": project / "manage.py"}
    )
    return builder.write(project / "release.tar.gz", secret, {}, Origin())


def changed(old: Release, new: Release) -> set[str]:
    return {name for name in IDS if getattr(old, name) != getattr(new, name)}


@pytest.fixture
def first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Release:
    monkeypatch.setattr(own_package, "make_wheel", lambda: b"a wheel")
    (tmp_path / "manage.py").touch()
    return pack(tmp_path)


def test_each_id_follows_its_own_inputs(first: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert changed(first, pack(tmp_path)) == set()
    assert changed(first, pack(tmp_path, deploy=replace(DEPLOY, dns_ttl=30))) == {"id"}
    assert changed(first, pack(tmp_path, environment={"A": "1"})) == {"id"}
    assert changed(first, pack(tmp_path, process_size=1)) == set()
    assert changed(first, pack(tmp_path, secret="another")) == {"id", "fingerprint"}
    assert changed(first, pack(tmp_path, line="a==2")) == set(IDS)
    assert changed(first, pack(tmp_path, pylock="# other inputs")) == set()
    assert "fingerprint" in changed(first, pack(tmp_path, node_settings={"A": "1"}))
    (tmp_path / "manage.py").chmod(0o755)
    executable = pack(tmp_path)
    assert changed(first, executable) == {"id"}
    (tmp_path / "manage.py").write_text("pass")
    assert changed(executable, pack(tmp_path)) == {"id"}
    monkeypatch.setattr(own_package, "make_wheel", lambda: b"another wheel")
    assert changed(first, pack(tmp_path)) == set(IDS)


def test_stored_hashes_are_those_of_the_last_release(first: Release) -> None:
    assert first.schedule == {"litefs-site-scheduled-7d804e1d120f": "clearsessions"}
    assert digest("a", ["web1", "web2"]) == "07fc90d6d4d9"


def test_a_release_has_only_the_names_of_the_variables(first: Release, tmp_path: Path) -> None:
    assert pack(tmp_path, environment={"TOKEN": "hunter2"}).variables == ["TOKEN"]
    assert b"hunter2" not in gzip.decompress((tmp_path / "release.tar.gz").read_bytes())


def test_only_the_first_site_changes_the_shared_caddyfile(first: Release, tmp_path: Path) -> None:
    second = replace(DEPLOY, site="shop", port=20206)
    pack(tmp_path, deploy=second, run_path="/run/litefs-shop")
    with tarfile.open(tmp_path / "release.tar.gz") as archive:
        texts = [*archive.getnames(), *(archive.extractfile(entry).read().decode() for entry in archive)]
    assert re.findall(r".*(?:litefs-site|2020[45]|web1\.litefs|litefs-deploy/).*", "\n".join(texts)) == []
    write(tmp_path, {"litefs_deploy/limits.Caddyfile": "max_header_size 2MiB"})
    pack(tmp_path)
    with pytest.raises(DeployError, match="applies to all sites"):
        pack(tmp_path, deploy=second, run_path="/run/litefs-shop")
