"""The targets of symbolic links, and links in the first copy and in an export."""

import errno
import os
import sys
from pathlib import Path

import pytest

from litefs_django.deploy.this_site import here
from litefs_django.directories import copying, database, links
from litefs_django.directories.store import Store
from tests.support.damage import execute


@pytest.fixture
def local(tmp_path: Path) -> Path:
    (tmp_path / "media/d").mkdir(parents=True)
    (tmp_path / "media/d/a").write_text("upload")
    (tmp_path / "secret").write_text("secret")
    return tmp_path / "media"


def targets(directory: Path) -> dict[str, str]:
    return {str(path.relative_to(directory)): os.readlink(path) for path in directory.rglob("*") if path.is_symlink()}


@pytest.mark.parametrize(
    ("target", "on_another_node"),
    [
        ("../a", "../a"),
        ("\udcff", "\udcff"),
        ("{}/secret", "{}/secret"),
        ("{}/media-2/a", "{}/media-2/a"),
        ("{}/media", "/other"),
        ("{}/media/d/a", "/other/d/a"),
        ("{}/release/media/d/", "/other/d/"),
        ("{}/release/latest/a", "{}/release/latest/a"),
        ("{}/release/loop/a", "{}/release/loop/a"),
    ],
)
def test_a_target_on_another_node(local: Path, tmp_path: Path, target: str, on_another_node: str) -> None:
    (tmp_path / "release").mkdir()
    for name, place in {"media": "../media", "latest": local / "d", "loop": "loop"}.items():
        (tmp_path / "release" / name).symlink_to(str(place))
    stored = links.to_stored(target.format(tmp_path), local)
    assert links.for_mount(stored, Path("/other")) == on_another_node.format(tmp_path)


def test_a_second_slash_leads_no_copy_of_a_link_outside(local: Path) -> None:
    assert links.for_copy(links.to_stored(f"{local}//etc/passwd", local), "/link") == "etc/passwd"


def test_a_link_outlives_its_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert Path(links.DEPLOYED, "current") == here.CURRENT
    monkeypatch.setattr(links, "DEPLOYED", str(tmp_path))
    (tmp_path / "releases/kept").mkdir(parents=True)
    python = f"python3.{sys.version_info.minor}"
    for stored, shown in {
        "releases/kept/site/a.png": "releases/kept/site/a.png",
        "releases/gone/site/a.png": "current/site/a.png",
        "venvs/gone-python3.9/lib/python3.9/site-packages/a.png": f"current/venv/lib/{python}/site-packages/a.png",
    }.items():
        assert links.for_mount(bytes(tmp_path / stored), Path("/media")) == str(tmp_path / shown)


def test_links_are_copied_in_and_out_as_links(store: Store, local: Path, tmp_path: Path) -> None:
    made = {"relative": "d/a", "directory": "d", "broken": "nowhere", "loop": "loop", "outer": str(tmp_path / "secret")}
    absolute = {"absolute": local / "d/a", "d/absolute": local / "d/a", "d/root": local, "root": local}
    for name, target in {**made, **absolute, "disk": ".."}.items():
        (local / name).symlink_to(str(target))
    assert copying.bring_along(store, local).failures == {"disk": copying.OUTER_DIRECTORY}
    store.change("remove", "/broken", False)
    assert not copying.bring_along(store, local).copied
    copying.write_out(store, tmp_path / "copy")
    del made["broken"]
    assert targets(tmp_path / "copy") == made | {"absolute": "d/a", "d/absolute": "../d/a", "d/root": "..", "root": "."}


def test_the_first_copy_writes_through_no_link(store: Store, local: Path, tmp_path: Path) -> None:
    store.add_link("/d", bytes(tmp_path), 0)
    assert list(copying.bring_along(store, local).failures) == ["d/a"]
    assert not (tmp_path / "a").exists()


def test_an_export_writes_through_no_link(store: Store, local: Path, tmp_path: Path) -> None:
    copying.bring_along(store, local)
    store.add_link("/link", bytes(tmp_path), 0)
    execute(tmp_path / database.NAME, "UPDATE litefs_entries SET parent = '/link' WHERE name = 'a'")
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        copying.write_out(store, tmp_path / "copy")
    assert not (tmp_path / "a").exists()
