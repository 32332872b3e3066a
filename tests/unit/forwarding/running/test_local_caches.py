"""A node shows nothing that it has cached in an earlier role."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from django.contrib.contenttypes.models import ContentType
from django.core.cache import caches

from litefs_django.forwarding.running import local_caches
from litefs_django.ipc.node_file import NodeFileWriter
from tests.unit.forwarding.nodes import NODES, Site, answers, proxy_sends

BOTH = ["default", "files"]


@pytest.fixture(autouse=True)
def _caches(site: Site, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.CACHES = {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "LOCATION": str(tmp_path)},
        "files": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": tmp_path / "cache"},
    }
    monkeypatch.setattr(local_caches, "_period_of_memory", None)
    monkeypatch.setattr(local_caches, "_period_of_files", object())
    site.script = [("web1", answers)]


@pytest.fixture
def node_file(site: Site) -> Iterator[NodeFileWriter]:
    """The node file of a primary that has served a request."""
    with closing(NodeFileWriter(site.run_path)) as writer:
        writer.mark_mount_up()
        writer.set_role(is_primary=True)
        site.fetch("POST")
        yield writer


def fill() -> None:
    for alias in BOTH:
        caches[alias].set("page", "old")


def kept(site: Site) -> list[str]:
    """Return the caches that still have their entry after a request."""
    assert site.fetch("POST").status_code == 200
    return [alias for alias in BOTH if caches[alias].get("page")]


def test_a_returning_primary_empties_them(
    site: Site, node_file: NodeFileWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    content_types: Any = ContentType.objects
    monkeypatch.setitem(content_types._cache, "default", {})
    fill()
    assert kept(site) == BOTH
    node_file.set_role(is_primary=False)
    node_file.set_role(is_primary=True)
    assert kept(site) == []
    assert not content_types._cache


def test_they_are_emptied_once_although_the_supervisor_counts_late(site: Site, node_file: NodeFileWriter) -> None:
    fill()
    node_file.set_role(is_primary=False)
    assert kept(site) == []
    fill()
    node_file.set_role(is_primary=True)
    assert kept(site) == BOTH


def test_a_new_process_keeps_what_belongs_to_this_role(
    site: Site, node_file: NodeFileWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    def load_site() -> None:
        monkeypatch.setattr(local_caches, "_period_of_files", object())
        local_caches.begin()

    fill()
    load_site()
    assert kept(site) == BOTH
    node_file.set_role(is_primary=False)
    node_file.set_role(is_primary=True)
    load_site()
    assert kept(site) == ["default"]


def test_a_single_node_keeps_them(site: Site, node_file: NodeFileWriter) -> None:
    site.configure(NODES={"web1": NODES["web1"]})
    fill()
    node_file.mark_mount_down()
    node_file.mark_mount_up()
    assert kept(site) == BOTH


def test_without_a_supervisor_a_forwarded_request_shows_the_change(site: Site) -> None:
    fill()
    assert kept(site) == BOTH
    site.script = [("web2", proxy_sends(200)), ("web1", answers)]
    assert kept(site) == BOTH
    assert kept(site) == []
    fill()
    assert kept(site) == BOTH
