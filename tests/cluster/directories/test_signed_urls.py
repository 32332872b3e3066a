"""A deployed site's storage on the shared directory, and the move of its uploads out of the database."""

from pathlib import Path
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
    import asyncio, os, time
    from django.core.management import call_command
    from django.utils import timezone
    from django.core.files.base import ContentFile
    from django.core.files.storage import default_storage as storage
    from tests.unit.files.deployed_site import download
"""


@pytest.fixture
def site(make_cluster: MakeCluster, tmp_path: Path) -> Node:
    cluster = make_cluster(1, server="gunicorn", shares_media=True, django=DEPLOYED, BACKUP=f"file://{tmp_path}/backup")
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

        def overwrite(path):
            open(path, "wb").close()

        for remove in (os.remove, lambda path: os.rename(path, f"{path}.old"), storage.delete, overwrite):
            remove(storage.path("a/scan.pdf"))
            early = storage.url("a/scan.pdf")
            with storage.open("a/scan.pdf", "wb") as file:
                file.write(b"of another")
            assert (download(url), download(early)) == (404, b"of another"), remove
            url = storage.url("a/scan.pdf")

        async def in_async_code():
            return storage.url("a/scan.pdf")

        assert asyncio.run(in_async_code()) == url

        time.sleep(1.1)
        moment = timezone.localtime().isoformat(" ", "seconds")
        time.sleep(1)
        storage.delete("a/scan.pdf")
        storage.save("a/newer.pdf", ContentFile(b"newer"))
        call_command("litefs_files", "restore", storage.path("a"), at=moment)
        assert (download(url), storage.exists("a/newer.pdf")) == (b"of another", True)
    """
    run(site, code)


@pytest.mark.exhaustive
def test_the_move_can_be_repeated_and_keeps_each_url(site: Node) -> None:
    code = """
        from unittest.mock import patch
        from litefs_django.db.used_ids.upload_names import marker
        from litefs_django.deploy.on_machine.moved_uploads import check_uploads, move_uploads
        from litefs_django.files.models import MediaFile
        from litefs_django.files.storage import DatabaseStorage

        # The old release does not share MEDIA_ROOT.
        patch("litefs_django.files.storage.uploads_directory", return_value=None).start()
        DatabaseStorage().save("a/kept", ContentFile(b"kept"))
        MediaFile.objects.create(name=marker("a/deleted"))
        assert [move_uploads() for _ in range(2)] == [1, 0]
        assert check_uploads() is None
        assert [download(storage.url(name)) for name in ("a/kept", "a/deleted")] == [b"kept", 404]
        urls = [storage.url(name) for name in ("a/kept", "a/deleted")]
        storage.save("a/deleted", ContentFile(b"of another"))
        assert download(urls[1]) == 404

        DatabaseStorage().save("a/kept", ContentFile(b"from a backup"))
        assert move_uploads() == 1
        assert download(urls[0]) == b"from a backup"
    """
    run(site, code)
