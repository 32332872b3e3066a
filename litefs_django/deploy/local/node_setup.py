"""The command lines and the environment of the local nodes."""

import os
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path

from django.conf import settings

from litefs_django.deploy.common.development_data import local_databases
from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON, Isolation
from litefs_django.deploy.local.disks import NO_PATH, Disk
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.node_description import NodeDescription
from litefs_django.deploy.local.nodes import Node, node_variables
from litefs_django.deploy.packing.import_paths import import_paths, is_in_project

SETTINGS = "litefs_django.deploy.local.cluster_settings"
IMPORTED = "imported"  # the servers and the workers wait for this file in the workspace
_CONFIG = "python:litefs_django.deploy.local.gunicorn_config"  # not the project's gunicorn.conf.py
_WRAPPERS = "litefs_django.deploy.local.application"
# For sh: wait for the file in the first argument, and then run the others.
_WHEN_EXISTS = 'until [ -e "$0" ]; do sleep 0.05; done; exec "$@"'


def asgi_application() -> str:
    return getattr(settings, "ASGI_APPLICATION", None) or ""


def create_nodes(site: LocalSite, ports: Mapping[str, int], binary: Path) -> dict[str, Node]:
    """Return the nodes by name, not started yet. `ports` has the port of each node's server."""
    shared = {
        "DJANGO_SETTINGS_MODULE": SETTINGS,
        **_describe(site, binary).variables(),
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]),
    }
    paths = [*map(Path, sys.path), *(site.root / path for path in import_paths(site.directory, site.root))]
    waiting = ["sh", "-c", _WHEN_EXISTS, str(site.workspace / IMPORTED)]
    isolated = [*waiting, *ISOLATED_PYTHON, "-m", "litefs_django.deploy.local.isolated_program"]
    workers = [f"--on-primary={shlex.join(isolated)} {line}" for line in site.deploy.workers]
    nodes = {}
    for name, of_node in node_variables(site.workspace, ports).items():
        disk = site.disks[name]
        writable = [disk.copy_of(path) for path in site.writable]
        isolation = Isolation(disk.directory, writable, has_services=True, has_own_tmp=True, copy=disk.root)
        nodes[name] = Node(
            name,
            ports[name],
            # litefs_run mounts LiteFS, which ISOLATED_PYTHON forbids. The settings isolate it.
            manage_py=[sys.executable, "manage.py"],
            other_manage_py=[*ISOLATED_PYTHON, "manage.py"],
            arguments=[*workers, "--", *waiting, *_server(ports[name])],
            variables=_with_own_paths(disk, paths) | shared | of_node | isolation.variables(),
            directory=disk.copy_of(site.directory),
            ends_with_thread=True,
        )
    return nodes


def _describe(site: LocalSite, binary: Path) -> NodeDescription:
    return NodeDescription(
        module=settings.SETTINGS_MODULE,
        places=site.places,
        databases=list(local_databases()),
        engines=site.engines,
        binary=str(binary),
        public_uploads=site.deploy.public_uploads,
        directories=site.deploy.directories,
        shared_directories=site.deploy.shared_directories,
        lines=list(site.assumed.settings),
        uploads=str(site.uploads) if site.uploads else None,
        media_root=str(site.media_root),
        needs_media_root=not settings.MEDIA_ROOT or site.media_root != Path(settings.MEDIA_ROOT),
        place_of_uploads=site.place_of_uploads,
        signs_uploads=site.signs_uploads,
    )


def _with_own_paths(disk: Disk, paths: list[Path]) -> dict[str, str]:
    """Return new values for the variables that would lead to the real files. `paths` are for PYTHONPATH."""
    variables = {
        name: disk.own(value)
        for name, value in os.environ.items()
        if os.pathsep not in value and not NO_PATH.search(name) and disk.own(value) != value
    }
    real_paths = dict.fromkeys(path.resolve() for path in paths)
    own = (disk.copy_of(path) if is_in_project(path, disk.places[0]) else path for path in real_paths)
    return variables | {"PYTHONPATH": os.pathsep.join(map(str, own)), "TMPDIR": str(disk.directory / "tmp")}


def _server(port: int) -> list[str]:
    if asgi_application():
        worker = ["--worker-class=litefs_django.server.asgi.Worker"]
        wrapper = "asgi"
    else:
        worker = ["--worker-class=litefs_django.server.wsgi.Worker", "--threads=16"]
        wrapper = "wsgi"
    application = asgi_application() or settings.WSGI_APPLICATION or ""
    options = [f"--bind=127.0.0.1:{port}", "--workers=1", "--graceful-timeout=3", f"--config={_CONFIG}", *worker]
    return [*ISOLATED_PYTHON, "-m", "gunicorn", *options, f"{_WRAPPERS}:{wrapper}({application!r})"]
