"""Frozen data: the files that three nodes of an earlier release have written. `freezer.py` creates the archives.

    node1/data/ ...   each node's DATA_PATH, with the databases, Raft's files and the spool
    backup/           the backup
    facts.json        the fields of `Facts`

An archive has each of these that its format has: rows, a session, a partly applied migration, uploads, Huey's tasks,
a shared directory, the ids of forwarded requests, and a backup with two histories. One replica lags behind.
"""

import hashlib
import json
import sqlite3
import tarfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from tests.released import LAST, RELEASES, extract
from tests.support.node import Node
from tests.support.stored_data import WITH_UPLOADS

DIRECTORY = Path(__file__).with_name("data")
VISITOR = "frozen"
UPLOAD = "frozen"  # the name of the upload in DatabaseStorage, and of the tasks
SHARED_FILE = "invoices/1.txt"
SHARED_TEXT = "in a shared directory"
SHARED_STORAGE = "litefs_django.files.shared_storage.SharedStorage"

_CENTURY = 100 * 365 * 86400  # the session must not expire
_APPS = ["django.contrib.sessions", "litefs_django", "tests.support.project"]

# A deployed site has its uploads in MEDIA_ROOT. Its upgrade moves those of the database there.
_OPEN_SIGNED_URLS = """
import json
from pathlib import Path
from django.conf import settings
from django.test import Client
from litefs_django.files.storage import DatabaseStorage
for name in {in_database!r}:
    path = Path(settings.MEDIA_ROOT, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    with DatabaseStorage().open(name) as file:
        path.write_bytes(file.read())
for url in {urls!r}:
    assert Client().get(url.partition("?")[0]).status_code == 403
print(json.dumps({{url: Client().get(url).getvalue().decode() for url in {urls!r}}}))
"""

# A digest of each table's rows, by the table's name.
Tables = dict[str, str]


class Archive(NamedTuple):
    """The frozen data of a release that has run with this LEADER_ELECTION."""

    release: str
    election: str = "raft"

    def __str__(self) -> str:
        return f"format{self.format}" if self.election == "raft" else f"format{self.format}-{self.election}"

    @property
    def format(self) -> int:
        return RELEASES.index(self.release) + 1

    @property
    def path(self) -> Path:
        return DIRECTORY / f"{self}.tar.xz"

    @property
    def has_backup(self) -> bool:
        return self.format >= 2

    @property
    def has_uploads(self) -> bool:
        """True if it has DatabaseStorage and Huey's queue."""
        return self.format >= 2

    @property
    def has_histories(self) -> bool:
        return self.format >= 3

    @property
    def has_signed_urls(self) -> bool:
        return self.format >= 5

    @property
    def has_directories(self) -> bool:
        return self.format >= 7

    @property
    def has_spool(self) -> bool:
        return self.format >= 7 and self.election == "raft"


WITH_RAFT = [Archive(release) for release in RELEASES]
FIXED_PRIMARY = Archive(LAST, "static")
CONSUL = Archive(LAST, "consul")
ARCHIVES = [*WITH_RAFT, FIXED_PRIMARY, CONSUL]


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What the cluster has stored and answered, as the freezer has read it from the running nodes."""

    cluster_id: str
    primary: str
    # With a spool, the last write is only there and on the primary. Without Raft, it is only on the primary.
    successor: str
    laggard: str  # has missed further writes
    backup_url: str
    tags: list[str]  # all that were acknowledged, except those that a restore has undone
    databases: dict[str, Tables]  # at the end, by file name
    moments: dict[str, Tables]  # of the default database, by a time in ISO format
    cookies: dict[str, str]  # of VISITOR
    counter: int  # of VISITOR, in the database and in the session
    upload_url: str  # of UPLOAD
    # The name of each file by its URL. The file contains its name.
    signed_in_database: dict[str, str]
    signed_in_directory: dict[str, str]


def cluster_options(archive: Archive, directory: Path) -> dict[str, Any]:
    """Return the options of a `Cluster` in this directory that writes or opens the archive, except for `election`."""
    django: dict[str, Any] = {"INSTALLED_APPS": _APPS, "SESSION_COOKIE_AGE": _CENTURY}
    if archive.has_uploads:
        django |= {**WITH_UPLOADS, "ROOT_URLCONF": "tests.released.urls"}
    options = {"server": "gunicorn", "tables": False, "shares_media": archive.has_directories, "django": django}
    if archive.has_backup:
        options["BACKUP"] = f"file://{directory}/backup"
    return options


def thaw(archive: Archive, directory: Path) -> Facts:
    """Unpack the archive. `cluster_options` names the new place of its backup."""
    with tarfile.open(archive.path) as file:
        extract(file, directory)
    facts = Facts(**json.loads((directory / "facts.json").read_text()))
    for data in directory.glob("node*/data"):
        data.chmod(0o700)
        # A node ignores its records about a backup at another URL.
        for path in data.glob("backup*/*"):
            path.write_text(path.read_text().replace(facts.backup_url, f"file://{directory}/backup"))
    return facts


def pack(target: Path, directory: Path, paths: list[Path]) -> None:
    """Store these paths, which are in `directory`."""
    with tarfile.open(target, "w:xz") as file:
        for path in paths:
            file.add(path, path.relative_to(directory), filter=_without_owner)


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def tables(database: Path) -> Tables:
    with closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True, timeout=30)) as connection:
        names = [name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        found = {}
        for name in ("sqlite_master", *names):
            rows = sorted(map(repr, connection.execute(f'SELECT * FROM "{name}"')))
            found[name] = f"{len(rows)} rows, {hashlib.sha256(repr(rows).encode()).hexdigest()[:16]}"
        return found


@contextmanager
def changed_settings(node: Node, **django: Any) -> Iterator[None]:
    """Change Django's settings for the processes that start in the block."""
    before = node.django
    node.django = before | django
    try:
        yield
    finally:
        node.django = before


def with_shop(node: Node) -> dict[str, Any]:
    """Return the settings that add the app with the partly applied migration."""
    return {"INSTALLED_APPS": [*node.django["INSTALLED_APPS"], "tests.released.shop"]}


def as_deployed(storage: str) -> dict[str, Any]:
    """Return the settings with which a deployed site signs and serves the URLs of this storage."""
    return {
        "STORAGES": {"default": {"BACKEND": storage}},
        "MEDIA_URL": "/media/",
        "SITE_URLCONF": "tests.support.project.visits",
        "ROOT_URLCONF": "litefs_django.files.deployed_urls",
        "LITEFS_DEPLOY": {"DOMAINS": ["site.test"]},
    }


def open_signed_urls(node: Node, facts: Facts) -> dict[str, str]:
    """Return the content that a deployed site serves for each signed URL."""
    urls = [*facts.signed_in_database, *facts.signed_in_directory]
    code = _OPEN_SIGNED_URLS.format(in_database=list(facts.signed_in_database.values()), urls=urls)
    # With the middleware, a replica would forward the requests to a server that lacks these settings.
    with changed_settings(node, MIDDLEWARE=[], MEDIA_ROOT=str(node.media), **as_deployed(SHARED_STORAGE)):
        return dict(json.loads(shell(node, code)))


def shell(node: Node, code: str) -> str:
    """Run the code in the project, and return its last line of output."""
    return node.succeed("shell", "--verbosity=0", "--command", code).splitlines()[-1]
