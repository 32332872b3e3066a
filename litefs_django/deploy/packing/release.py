"""A release: one archive with the site, its dependencies, and the files that run it."""

import hashlib
import hmac
import io
import json
import os
import shlex
import stat
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Origin
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.common.visit import PROXY_FIX
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.journal import label_of
from litefs_django.deploy.node_settings import MEDIA
from litefs_django.deploy.on_machine.site_files.unshared import below_static
from litefs_django.deploy.packing import git, own_package, python_build
from litefs_django.deploy.packing.git import Commit
from litefs_django.deploy.packing.python_build import PythonBuild
from litefs_django.deploy.packing.rendering import OVERRIDES, render
from litefs_django.deploy.packing.resolving import Resolution
from litefs_django.litefs.install import binary
from litefs_django.system.json_records import from_json

MANIFEST = "release.json"
PYLOCK = "pylock.toml"
_ID_LENGTH = 12  # hexadecimal digits
_SCRIPTS = ("run", "start", "install", "install-python", "build", "add-hosts")
# Each node has a directory in the release, beside these entries of the archive and of machine.sh.
RESERVED_NAMES = {*_SCRIPTS, "fingerprint", "format", "installed", "site", "static", "unused", "venv"}
_CADDYFILES = ("Caddyfile", "options.Caddyfile", "proxies.Caddyfile", "routes.Caddyfile", "public.Caddyfile")
_SHARED_CADDYFILE = "shared.Caddyfile"


@dataclass(frozen=True, kw_only=True)
class Release:
    """The content of release.json, which later versions of litefs_django read, too."""

    id: str
    venv: str  # releases with the same value share their virtual environment
    fingerprint: str  # only a release with another value needs a restart of litefs_run
    nodes: list[str]
    packages: list[str]  # of Debian
    workers: list[list[str]]
    domain: str
    check_path: str
    other_domains: Sequence[str] = ()
    python: PythonBuild | None = None  # None only in a release that is too old
    # These paths are relative to the directory "site" of the release.
    directories: Sequence[str] = ()  # they outlive the release
    uploads: str = ""  # MEDIA_ROOT, if the default storage is in the database
    shared: Mapping[str, str] = field(default_factory=dict)  # the path of each shared directory, by name
    variables: Sequence[str] = ()  # the names of those that it was deployed with
    replaced_secrets: Sequence[str] = ()  # only in a release that is too old; the upgrade takes them over
    readers: Sequence[str] = ()  # the nodes with the PRIORITY 0
    extras: Sequence[str] = ()  # of this package
    leaving_time: int = 0  # the seconds that visitors need to leave a machine; 0 without DNS and BALANCER
    schedule: Mapping[str, str] = field(default_factory=dict)  # the command of each unit
    has_backup: bool | None = None  # None if the release does not say
    has_alerts: bool | None = None
    missing_workers: Sequence[str] = ()  # the commands that its task queues need, and `workers` lacks
    reduced_from: str = ""  # the release of which this is a copy without some machines
    # These are not part of the id, so a new commit of the same files is the same release.
    memory: Mapping[str, int] = field(default_factory=dict)  # the bytes that each node needs
    commit: str = ""
    has_uncommitted_changes: bool = False
    packed_at: int = 0  # a Unix time; 0 if it is unknown

    @property
    def shares_uploads(self) -> bool:
        """True if MEDIA_ROOT is a shared directory, and the default storage is not in the database."""
        return MEDIA in self.shared and not self.uploads

    @classmethod
    def read(cls, archive: Path) -> Release:
        with tarfile.open(archive) as tar:
            manifest = tar.extractfile(MANIFEST)
            assert manifest is not None
            return cls.parse(manifest.read())

    @classmethod
    def parse(cls, manifest: bytes) -> Release:
        return from_json(cls, json.loads(manifest))


class _Ids(NamedTuple):
    release: str
    venv: str
    fingerprint: str


class ReleaseBuilder:
    """Renders the templates for a site, and writes them into an archive with the project's files."""

    def __init__(self, site: Site, requirements: Resolution, files: Mapping[str, Path]) -> None:
        self.site = site
        self.root = requirements.root  # the deployed directory: that of manage.py, or one above it
        self._requirements = requirements
        self._layout = site.deploy.layout
        # Both have the names in the archive as their keys.
        self.rendered = dict(self._render())
        self.files = {f"site/{name}": path for name, path in files.items()}

    def _outermost_directories(self) -> list[str]:
        """Return DIRECTORIES relative to the deployed directory, without those that are inside another one."""
        paths = {Path(os.path.relpath(self.site.project / name, self.root)) for name in self.site.deploy.directories}
        return sorted(str(path) for path in paths if paths.isdisjoint(path.parents))

    def _render(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the text of each generated file."""
        values = self._template_values()
        yield "requirements.txt", "".join(f"{line}\n" for line in self._requirements.lines)
        for name, text in own_package.project_metadata(self.root):
            yield f"metadata/{name}", text
        for name in _SCRIPTS:
            yield name, render(self.site.project, name, values)
        yield "gunicorn.conf.py", render(self.site.project, "gunicorn.conf.py-tpl", values)
        yield _SHARED_CADDYFILE, self._render_shared(values)
        for node in self.site.deploy.machines:
            for name, text in self._render_node(node, values):
                yield f"{node}/{name}", text

    def _render_shared(self, values: Mapping[str, object]) -> str:
        """Return the Caddyfile of the whole machine. Raise DeployError if the site may not change it."""
        text = render(self.site.project, _SHARED_CADDYFILE, values)
        if not self._layout.IS_FIRST and text != render(None, _SHARED_CADDYFILE, values):
            raise DeployError(
                f"The templates in {OVERRIDES} change {_SHARED_CADDYFILE}, which applies to all sites of a machine. "
                f'Only the first site, whose "SITE" is "{layout.FIRST_SITE}", may do that. Move the change there.'
            )
        return text

    def _template_values(self) -> dict[str, object]:
        """Return the context of all templates. A project's own templates use these names, too."""
        site = self.site
        deploy = site.deploy
        kind = "asgi" if site.is_asgi else "wsgi"
        return {
            "layout": self._layout.for_templates(),
            "site": site,
            "deploy": deploy,
            "litefs_version": binary.VERSION,
            "directory": shlex.quote(site.project.relative_to(self.root).as_posix()),
            "import_paths": [shlex.quote(path) for path in site.import_paths],
            "directories": shlex.join(deploy.directories),
            "shared_paths": [shlex.quote(f"{self._layout.DIRECTORIES}/{path}") for path in site.shared.values()],
            "shared_static": below_static(deploy.shared_directories),
            "run_path": shlex.quote(site.run_path),
            "wheel": shlex.quote(own_package.WHEEL_NAME),
            "static_releases": ("current", "next", "previous"),
            "requirements": self._requirements,
            "python": self._requirements.python,
            "python_variables": python_build.VARIABLES,
            "build": [shlex.join(shlex.split(command)) for command in deploy.build],
            "application": repr(f"{kind}({site.application!r})"),
            "proxy_fix": PROXY_FIX,
        }

    def _render_node(self, node: str, values: dict[str, object]) -> Iterator[tuple[str, str]]:
        deploy = self.site.deploy
        peers = [self._layout.proxy_address(name) for name in deploy.data_nodes if name != node]
        own = values | {"node": node, "peers": peers, "is_witness": node in deploy.witnesses}
        yield f"{self._layout.UNIT}.service", render(self.site.project, "litefs-site.service", own)
        if node not in deploy.witnesses:
            yield f"{self._layout.UNIT}.socket", render(self.site.project, "litefs-site.socket", own)
            yield from ((name, render(self.site.project, name, own)) for name in _CADDYFILES)
            yield from self._render_schedule(values)

    def _render_schedule(self, values: dict[str, object]) -> Iterator[tuple[str, str]]:
        for command, when in self.site.schedule.items():
            # systemd reads quotes as JSON does, and expands % and $ (systemd.service(5), "Command lines").
            words = shlex.split(command)
            line = " ".join(json.dumps(word, ensure_ascii=False) for word in words)
            own = {"command": line.replace("%", "%%").replace("$", "$$"), "when": when, "label": label_of(words)}
            for kind in ("service", "timer"):
                yield f"{self._unit(command)}.{kind}", render(self.site.project, f"scheduled.{kind}", values | own)

    def _unit(self, command: str) -> str:
        """Return the name of the systemd units for a scheduled command."""
        return f"{self._layout.UNIT}-scheduled-{digest(command)}"

    def find_commit(self) -> Commit:
        shipped = [self.root / name.removeprefix("site/") for name in self.files]
        # These differ for litefs_settings.py, which is shipped from a temporary file.
        return git.find_commit(self.root, [*shipped, *self.files.values()])

    def write(self, archive: Path, secret: str, memory: Mapping[str, int], origin: Origin) -> Release:
        """Write the archive, and return its manifest. The ids depend on `secret`, so they reveal nothing."""
        site = self.site
        contents = {name: text.encode() for name, text in self.rendered.items()}
        contents[own_package.WHEEL_NAME] = own_package.make_wheel()
        ids = self._compute_ids(contents, secret)
        release = Release(
            id=ids.release,
            venv=ids.venv,
            fingerprint=ids.fingerprint,
            nodes=sorted(site.deploy.machines),
            packages=[*site.deploy.packages, *self._requirements.packages],
            workers=[shlex.split(command) for command in site.deploy.workers],
            domain=site.deploy.domains[0],
            other_domains=site.deploy.domains[1:],
            check_path=site.deploy.check_path,
            python=self._requirements.python,
            directories=self._outermost_directories(),
            uploads=site.media_root if site.stores_uploads else "",
            shared=site.shared,
            variables=sorted(site.environment),
            readers=site.readers,
            extras=site.extras,
            leaving_time=site.deploy.dns_ttl if site.deploy.dns or site.deploy.balancer else 0,
            memory=memory,
            schedule={self._unit(command): command for command in site.deploy.schedule},
            has_backup="backup" in site.extras,
            has_alerts=site.has_alerts,
            missing_workers=site.missing_workers,
            commit=origin.commit,
            has_uncommitted_changes=origin.has_changes,
            packed_at=int(time.time()),
        )
        contents = {
            MANIFEST: json.dumps(asdict(release)).encode(),
            "fingerprint": release.fingerprint.encode(),
            # `changed_settings.as_text` makes this key. machine.sh compares this file between releases.
            "lease_ttl": site.node_settings.get('LITEFS["LEASE_TTL"]', "").encode(),
            "python_build": self._requirements.python.name.encode(),
            "format": str(layout.MACHINE_FORMAT).encode(),
            PYLOCK: self._requirements.pylock.encode(),  # it has paths of this computer, so no id includes it
        } | contents
        self._write_archive(archive, contents)
        return release

    def _compute_ids(self, contents: Mapping[str, bytes], secret: str) -> _Ids:
        """Return the ids. Each includes the wheel, so two versions of this package need not compute them alike."""
        # Without the salt, anyone who sees an id could test guesses of the site's secrets.
        salt = hmac.digest(secret.encode(), b"release", "sha256").hex()
        generated = {name: hashlib.sha256(data).hexdigest() for name, data in contents.items()}
        code = {name: [_file_digest(path), _is_executable(path)] for name, path in self.files.items()}
        starting = ("start", f"/{self._layout.UNIT}.service")
        units = [text for name, text in self.rendered.items() if name.endswith(starting)]
        release = _id_of(
            salt=salt,
            code=code,
            generated=generated,
            deploy=asdict(self.site.deploy),
            variables=sorted(self.site.environment.items()),  # BUILD may use them
        )
        venv = _id_of(
            wheel=generated[own_package.WHEEL_NAME],
            install=generated["install"],
            requirements=generated["requirements.txt"],
            code=code if self._requirements.uses_project_files else None,
        )
        fingerprint = _id_of(
            salt=salt,
            venv=venv,
            units=units,
            node_settings=dict(self.site.node_settings),
        )
        return _Ids(release, venv, fingerprint)

    def _write_archive(self, archive: Path, contents: Mapping[str, bytes]) -> None:
        with tarfile.open(archive, "w:gz", compresslevel=3) as tar:
            for name, data in contents.items():
                tar.addfile(_entry(name, len(data), _mode(name)), io.BytesIO(data))
            # Files get the time of their extraction, and compilemessages replaces a .mo that is older than its .po.
            for name, path in sorted(self.files.items(), key=lambda item: item[0].endswith(".mo")):
                with path.open("rb") as file:
                    tar.addfile(_entry(name, path.stat().st_size, 0o755 if _is_executable(path) else 0o644), file)


def _mode(name: str) -> int:
    """Return the permissions of a generated file. Other users must not read the site's secrets."""
    if name == PYLOCK or name.endswith("Caddyfile"):
        return 0o600
    return 0o755 if name in _SCRIPTS else 0o644


def _id_of(**parts: object) -> str:
    """Return a hash of these JSON values. The order of a dictionary counts, as it does for MACHINES."""
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:_ID_LENGTH]


def digest(*texts: str | list[str]) -> str:
    """Return a hash that each version must compute alike, so the encoding of the texts cannot change.

    Machines store these in the names of their timers, and as the id of a release without some machines.
    Another value would replace the timers, and an interrupted `remove` would install its release again.
    """
    return hashlib.sha256(repr(texts).encode()).hexdigest()[:_ID_LENGTH]


def _file_digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _is_executable(path: Path) -> bool:
    return bool(path.stat().st_mode & stat.S_IXUSR)


def _entry(name: str, size: int, mode: int) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(name)
    entry.size = size
    entry.mode = mode
    return entry
