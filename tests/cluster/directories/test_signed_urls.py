"""A deployed site's storage on the shared directory, and the move of its uploads out of the database."""

from __future__ import annotations

from textwrap import dedent

import pytest

from litefs_django.deploy.node_settings import MEDIA, SHARED_STORAGE
from tests.support.fixtures import MakeCluster
from tests.support.node import Node

pytestmark = pytest.mark.slow

DEPLOYED = {
    "PAGES": "all",
    "ALLOWED_HOSTS": ["*"],
    "STORAGES": {"default": {"BACKEND": SHARED_STORAGE}},
    "MEDIA_URL": "/media/",
    "SITE_URLCONF": "tests.unit.files.deployed_site",
    "ROOT_URLCONF": "litefs_django.files.deployed_urls",
    "LITEFS_DEPLOY": {"DOMAINS": ["site.test"], "PUBLIC_UPLOADS": ["public/"]},
    "LITEFS_SHARES_MEDIA_ROOT": True,
}
START = """
    import os
    from django.core.files.base import ContentFile
    from django.core.files.storage import default_storage as storage
    from django.core.signals import request_started
    from tests.unit.files.deployed_site import download
"""


@pytest.fixture
def site(make_cluster: MakeCluster) -> Node:
    cluster = make_cluster(1, server="gunicorn", shares_media=True, django=DEPLOYED)
    (node,) = cluster.nodes
    node.litefs["SHARED_DIRECTORIES"] = {MEDIA: str(node.media)}
    cluster.start()
    return node


def run(node: Node, code: str) -> None:
    node.succeed("shell", "--verbosity=0", f"--command={dedent(START)}{dedent(code)}")


def test_a_url_opens_one_file(site: Node) -> None:
    code = """
        url = storage.url(storage.save("a/scan.pdf", ContentFile(b"first")))
        assert (download(url), download("/media/a/scan.pdf")) == (b"first", 403)
        assert download(storage.url(storage.save("public/b", ContentFile(b"b")))) == download("/media/public/b") == b"b"

        os.remove(storage.path("a/scan.pdf"))
        assert storage.save("a/scan.pdf", ContentFile(b"replaced")) == "a/scan.pdf"
        assert download(url) == b"replaced"

        for remove in (os.remove, lambda path: os.rename(path, f"{path}.old"), storage.delete):
            name = storage.save("a/other.pdf", ContentFile(b"of one visitor"))
            url = storage.url(name)
            remove(storage.path(name))
            request_started.send(None)
            assert storage.save(name, ContentFile(b"of another")) != name
            assert download(url) == 404
    """
    run(site, code)


@pytest.mark.exhaustive
def test_the_move_can_be_repeated_and_keeps_each_url(site: Node) -> None:
    code = """
        from unittest import TestCase
        from unittest.mock import patch
        from litefs_django.deploy.errors import DeployError
        from litefs_django.deploy.on_machine import moved_uploads
        from litefs_django.files.deployed_storage import DeployedStorage

        # The old release does not share MEDIA_ROOT.
        patch("litefs_django.files.storage.uploads_directory", return_value=None).start()
        old = DeployedStorage()
        names = ("a/kept", "a/replaced", "a/deleted early", "a/deleted late")
        urls = [old.url(old.save(name, ContentFile(name.encode()))) for name in names]
        old.delete("a/deleted early")
        assert [moved_uploads.copy_uploads(is_in_use=True) for _ in range(2)] == [3, 0]
        old.delete("a/deleted late")
        old.delete("a/replaced")
        old.save("a/replaced", ContentFile(b"new"))
        assert moved_uploads.copy_uploads(is_in_use=True) == 1

        with open(storage.path("a/kept"), "ab") as file:
            file.write(b" and changed")
        assert [moved_uploads.delete_uploads() for _ in range(2)] == [2, 0]
        assert moved_uploads.size_of_uploads() is None
        assert list(map(download, urls)) == [b"a/kept and changed", b"new", 404, 404]
        for name in names[2:]:
            assert storage.save(name, ContentFile(b"of another")) != name

        old.save("a/kept", ContentFile(b"after a rollback, or from a backup"))
        with TestCase().assertRaisesRegex(DeployError, "'a/kept': the shared directory has another file"):
            moved_uploads.copy_uploads(is_in_use=True)
        assert download(urls[0]) == b"a/kept and changed"
        assert moved_uploads.copy_uploads(is_in_use=False, is_restored=True) == 1
        assert download(urls[0]) == b"after a rollback, or from a backup"
    """
    run(site, code)
