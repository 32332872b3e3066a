"""Runs three nodes of an earlier release, ends them, and stores their files as frozen data (`frozen.py`).

    python -m tests.released.freezer format10

This needs git's history and FUSE. The formats 1 to 6 also need aiohttp, and format 7 needs mfusepy.
"""

import argparse
import json
import shutil
import time
from contextlib import ExitStack
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from litefs_django.directories.database import NAME as DIRECTORIES
from tests.faults.actions import open_transaction
from tests.released import frozen, unpack
from tests.released.frozen import Archive, Facts, Tables
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.machine import fuse_problem
from tests.support.node import DATABASE, Node
from tests.support.stored_data import stored_data
from tests.support.visitor import Outcome, Visitor

_DEPLOYED_STORAGE = "litefs_django.files.deployed_storage.DeployedStorage"

_PRINT_URL = "from django.core.files.storage import default_storage; print(default_storage.url({!r}))"
_SIGN = """
import json
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
names = [default_storage.save(name, ContentFile(name.encode())) for name in {!r}]
print(json.dumps({{default_storage.url(name): name for name in names}}))
"""


class Freezer:
    """Writes to a cluster, and notes the facts."""

    def __init__(self, archive: Archive, cluster: Cluster) -> None:
        self.archive = archive
        self.cluster = cluster
        self.visitor = Visitor(frozen.VISITOR)
        self.databases = [DATABASE, DIRECTORIES] if archive.has_directories else [DATABASE]
        self.tags: list[str] = []
        self.moments: dict[str, Tables] = {}

    def run(self) -> Facts:
        archive, cluster = self.archive, self.cluster
        self._start()
        cluster.primary.succeed("migrate", "--run-syncdb")
        cluster.wait_equal(DATABASE)
        if archive.has_directories:
            self._write_shared_file()
        self._tag(cluster.replica)
        if archive.has_backup:
            self._note_moment()
        if archive.has_histories:
            self._begin_history()

        primary = cluster.primary
        successor = cluster.standby if archive.has_spool else cluster.replicas[-1]
        (laggard,) = cluster.others(primary, successor)
        visit = self.visitor.write(successor)
        assert visit.outcome is Outcome.ACKNOWLEDGED, visit
        self.tags.append(visit.name)
        cluster.wait_equal(*self.databases)
        laggard.kill("all")

        self._fail_migration(primary)
        upload_url = ""
        if archive.has_uploads:
            stored_data(primary, "store", frozen.UPLOAD)
            upload_url = frozen.shell(primary, _PRINT_URL.format(frozen.UPLOAD))
        has_deployed_storage = archive.has_signed_urls and archive.format < 10
        signed_in_database = _sign(primary, _DEPLOYED_STORAGE, "database") if has_deployed_storage else {}
        signed_in_directory = _sign(primary, frozen.SHARED_STORAGE, "directory") if archive.has_directories else {}
        if archive.has_backup:
            self._note_moment(primary)
        cluster.wait_equal(*self.databases, among=[primary, successor])
        databases = self._end(primary, successor)
        return Facts(
            cluster_id=(primary.data / "clusterid").read_text().strip(),
            primary=primary.name,
            successor=successor.name,
            laggard=laggard.name,
            backup_url=primary.litefs.get("BACKUP", ""),
            tags=self.tags,
            databases=databases,
            moments=self.moments,
            cookies=self.visitor.cookies,
            counter=visit.value,
            upload_url=upload_url,
            signed_in_database=signed_in_database,
            signed_in_directory=signed_in_directory,
        )

    def _start(self, *arguments: str) -> None:
        """`Cluster.start` waits for a standby, which older formats do not report."""
        self.cluster.start_services()
        for node in self.cluster.nodes:
            node.start(*arguments)
        for node in self.cluster.nodes:
            node.wait_ready()

    def _tag(self, node: Node) -> None:
        visit = self.visitor.tag(node)
        assert visit.outcome is Outcome.ACKNOWLEDGED, visit
        self.tags.append(visit.name)

    def _write_shared_file(self) -> None:
        path = self.cluster.primary.media / frozen.SHARED_FILE
        path.parent.mkdir()
        path.write_text(frozen.SHARED_TEXT)

    def _note_moment(self, primary: Node | None = None) -> None:
        """Note the rows of a second without writes."""
        primary = primary or self.cluster.primary
        for database in self.databases:
            wait_until_stored(primary, database)
        second = int(time.time()) + 1
        self.moments[datetime.fromtimestamp(second, UTC).isoformat()] = frozen.tables(primary.database())
        primary.wait_for(lambda: time.time() > second + 1.5, "the second has passed")

    def _begin_history(self) -> None:
        """Write two further tags, lose all disks, and restore the moment before them."""
        cluster = self.cluster
        (moment,) = self.moments
        self._tag(cluster.replica)
        self._note_moment()
        primary = cluster.primary
        self._tag(primary)  # shows until when the previous write was the last one
        if self.archive.has_directories:
            (primary.media / "undone.txt").write_text("the same for the files")
        for database in self.databases:
            wait_until_stored(primary, database)
        for node in cluster.others(primary):
            node.kill("all")
        primary.stop()
        for node in cluster.nodes:
            node.clean_up()
            shutil.rmtree(node.data)
        if self.archive.election == "consul":
            # Consul keeps the cluster's id under the key.
            for node in cluster.nodes:
                node.litefs["CONSUL"] = node.litefs["CONSUL"] | {"KEY": "restored"}
        self._start("--restore", moment)
        cluster.wait_equal(*self.databases)
        del self.tags[-2:]

    def _fail_migration(self, primary: Node) -> None:
        with frozen.changed_settings(primary, **frozen.with_shop(primary)):
            ended = primary.run_command("litefs_migrate")
        assert "no such table: shop_log" in ended.stdout, ended.stdout

    def _end(self, primary: Node, successor: Node) -> dict[str, Tables]:
        """Make the last write, and end both nodes. Return the primary's rows."""
        with ExitStack() as stack:
            if self.archive.has_spool:
                # This read keeps LiteFS from applying the write.
                stack.enter_context(open_transaction(successor))
            elif self.archive.election != "raft":
                successor.kill("all")
            self._tag(primary)
            if self.archive.election == "raft" and not self.archive.has_spool:
                self.cluster.wait_equal(among=[primary, successor])
            databases = {name: frozen.tables(primary.database(name)) for name in self.databases}
            if self.archive.has_backup:
                wait_until_stored(primary)
            if successor.is_running:
                successor.kill("all")
        # After a crash, the next writer of the backup would wait for 45 seconds.
        primary.stop()
        return databases


def _sign(node: Node, storage: str, folder: str) -> dict[str, str]:
    names = [f"{folder}/scan.pdf", f"{folder}/Müller & Söhne 100%.txt"]
    with frozen.changed_settings(node, **frozen.as_deployed(storage)):
        return dict(json.loads(frozen.shell(node, _SIGN.format(names))))


def freeze(archive: Archive) -> None:
    with TemporaryDirectory(prefix="frozen-") as name:
        directory = Path(name)
        package = unpack(archive.release, directory / "package")
        cluster = Cluster(directory, election=archive.election, **frozen.cluster_options(archive, directory))
        with ExitStack() as stack:
            stack.callback(cluster.clean_up)
            for node in cluster.nodes:
                node.install(package)
            facts = Freezer(archive, cluster).run()
        (directory / "facts.json").write_text(json.dumps(asdict(facts), indent=2))
        paths = [*(node.data for node in cluster.nodes), *directory.glob("backup"), directory / "facts.json"]
        frozen.pack(archive.path, directory, paths)


def main() -> None:
    archives = {str(archive): archive for archive in frozen.ARCHIVES}
    parser = argparse.ArgumentParser(prog="python -m tests.released.freezer", description="Freeze a release's data.")
    parser.add_argument("archive", choices=archives)
    archive = archives[parser.parse_args().archive]
    if problem := fuse_problem():
        raise SystemExit(problem)
    freeze(archive)
    print(archive.path)


if __name__ == "__main__":
    main()
