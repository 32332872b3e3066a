"""Start of a node: checks everything, writes the configuration files, and turns this process into the supervisor."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

from litefs_django._litefs import unfinished_requests
from litefs_django._litefs.backup.process_config import BackupConfig
from litefs_django._litefs.config.changed_settings import as_text
from litefs_django._litefs.config.directories import real_mount_path
from litefs_django._litefs.config.generate import LEASE_KEY, ConfigGenerator
from litefs_django._litefs.config.settings import LiteFSSettings, Node
from litefs_django._litefs.election.process_config import LeaseProcessConfig
from litefs_django._litefs.errors import LiteFSError, SupervisorError
from litefs_django._litefs.install import binary, fusermount
from litefs_django._litefs.install.requirements import missing_requirements
from litefs_django._litefs.peers.control import ProgressCallback, ask_node
from litefs_django._litefs.peers.peers import Peers, peers_from_settings
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.raft.raft_file import RaftFile
from litefs_django._litefs.start.directory_locks import lock_directory, lock_mount_path
from litefs_django._litefs.start.joining import check_joining, check_name
from litefs_django._litefs.start.listening import (
    bind_problem,
    find_listener,
    host_and_port,
    wait_for_address,
)
from litefs_django._litefs.start.temporary_files import provide_temporary_directory
from litefs_django._litefs.supervisor.supervisor_config import Command, LeaseCommand, SupervisorConfig
from litefs_django._litefs.synchronous import received_file
from litefs_django._litefs.system import loopback, unix_socket
from litefs_django._litefs.system.file_lock import signals_path

LITEFS_CONFIG = "litefs.yml"
_REPLICA_CONFIG = "replica.yml"
LEASE_CONFIG = "lease.json"
LEASE_SOCKET = "lease"
RAFT_DIRECTORY = "raft"
BACKUP_CONFIG = "backup.json"
SUPERVISOR_CONFIG = "node.json"
_ANSWER_TIMEOUT = 2.5  # seconds
_METRICS_VARIABLE = "PROMETHEUS_MULTIPROC_DIR"  # of prometheus_client


def prepare(
    settings: LiteFSSettings,
    application: Command,
    *,
    on_primary: Sequence[Command] = (),
    migrate: Command = (),
    is_bootstrap: bool = False,
    report: ProgressCallback = lambda text: None,
) -> Path:
    """Lock the node's directories and write its configuration files. Return the path for `become_supervisor`.

    Wait for the node's address if this machine does not have it yet, and `report` that. Raise LiteFSError if the node
    cannot start.
    """
    _check_environment()
    litefs = _find_litefs(ConfigGenerator(settings), [application, *on_primary])
    mount_path = real_mount_path(settings.mount_path)
    search_path = os.environ.get("PATH", os.defpath)
    directory_locks = _lock_directories(settings)
    if shutil.which("fusermount3") is None:
        search_path = f"{_install_helper(settings)}:{search_path}"
    directory_locks += (lock_mount_path(mount_path, search_path),)
    wait_for_address(settings, report)
    check_joining(settings)
    _check_port(settings)
    litefs_config, lease = ConfigGenerator(settings), None
    if settings.has_lease_process:
        litefs_config = ConfigGenerator(settings, loopback.choose_address())
        lease = _prepare_lease(settings, litefs_config.local_url, is_bootstrap=is_bootstrap)
    litefs_config.write(settings.run_path / LITEFS_CONFIG)
    litefs_config.write_for_replica(settings.run_path / _REPLICA_CONFIG)
    if lease is None:
        (settings.run_path / received_file.NAME).unlink(missing_ok=True)  # left by a start with Raft
    _create_signals_file(settings.run_path)
    unfinished_requests.create_file(settings.run_path)
    _create_forwarded_directory(settings.forwarded_path)
    _prepare_metrics(settings)
    provide_temporary_directory(settings)
    peers = peers_from_settings(settings)
    config = SupervisorConfig(
        name=settings.cluster.this_name,
        primary=settings.cluster.primary,
        mount_path=mount_path,
        data_path=settings.data_path,
        run_path=settings.run_path,
        urls={**peers.urls, settings.cluster.this_name: litefs_config.local_url},
        identity=peers.identity,
        lease=lease,
        directory_locks=directory_locks,
        settings=as_text(settings),
        consul=settings.consul,
        applications={node.name: node.url for node in settings.cluster.data_nodes if node.url},
        databases=tuple(database.name for database in settings.databases),
        litefs=(str(litefs), "mount", "-config", str(settings.run_path / LITEFS_CONFIG), "-no-expand-env"),
        litefs_as_replica=(str(litefs), "mount", "-config", str(settings.run_path / _REPLICA_CONFIG), "-no-expand-env"),
        search_path=search_path,
        application=application,
        backup=_prepare_backup(settings, litefs_config.local_url),
        on_primary=tuple(on_primary),
        migrate=migrate,
        stop_timeout=settings.stop_timeout,
        drain_time=settings.drain_time,
    )
    return _write(config)


def prepare_witness(
    settings: LiteFSSettings, *, is_bootstrap: bool = False, report: ProgressCallback = lambda text: None
) -> Path:
    """Do the same as `prepare` for a witness."""
    peers, directory_locks = peers_from_settings(settings), _lock_directories(settings)
    wait_for_address(settings, report)
    config = SupervisorConfig(
        name=settings.cluster.this_name,
        primary=None,
        mount_path=settings.mount_path,
        data_path=settings.data_path,
        run_path=settings.run_path,
        urls=peers.urls,
        identity=peers.identity,
        lease=_prepare_lease(settings, None, is_bootstrap=is_bootstrap),
        directory_locks=directory_locks,
        settings=as_text(settings),
    )
    return _write(config)


def _lock_directories(settings: LiteFSSettings) -> tuple[int, ...]:
    return (
        lock_directory("RUN_PATH", settings.run_path, is_open_to_group=settings.allow_other),
        lock_directory("DATA_PATH", settings.data_path),
    )


def _create_signals_file(run_path: Path) -> None:
    """Create an empty file, so that the application, possibly as another user, sends the current state."""
    path = signals_path(run_path)
    path.write_bytes(b"")  # the same file, because a process may hold its lock
    path.chmod(0o666)  # other users cannot enter RUN_PATH


def _create_forwarded_directory(path: Path) -> None:
    """Create the directory. Keep existing records, so that requests cannot be repeated after a restart."""
    path.mkdir(exist_ok=True)
    path.chmod(0o1777)  # other users cannot enter RUN_PATH


def _write(config: SupervisorConfig) -> Path:
    """Write the configuration and return its path. Keep the node's descriptors open for the supervisor."""
    path = config.run_path / SUPERVISOR_CONFIG
    config.write(path)
    config.set_inheritable(True)
    return path


def _prepare_lease(settings: LiteFSSettings, litefs_url: str | None, *, is_bootstrap: bool) -> LeaseCommand:
    """Write the lease process's configuration and open its socket. Call this after DATA_PATH is locked."""
    cluster, this, peers = settings.cluster, settings.cluster.this_node, peers_from_settings(settings)
    assert peers.identity is not None
    _check_relay_port(this)
    check_name(cluster, peers.identity)
    if not is_bootstrap:
        _check_members(settings, peers)
    path = settings.run_path / LEASE_SOCKET
    listener = unix_socket.listen(path)
    LeaseProcessConfig(
        name=this.name,
        nodes={node.name: f"{node.address}:{node.relay_port}" for node in cluster.nodes},
        urls=peers.urls if litefs_url is None else {**peers.urls, this.name: litefs_url},
        identity=peers.identity,
        ttl=settings.lease_ttl,
        directory=settings.data_path / RAFT_DIRECTORY,
        data_path=settings.data_path,
        is_bootstrap=is_bootstrap,
        listener=listener.fileno(),
        key=LEASE_KEY,
        litefs_url=litefs_url,
        run_path=settings.run_path,
    ).write(settings.run_path / LEASE_CONFIG)
    program = (sys.executable, "-P", "-m", "litefs_django._litefs.election")
    command = (*program, str(settings.run_path / LEASE_CONFIG), str(settings.synchronous_mode))
    return LeaseCommand(command=command, listener=listener.detach(), path=path, ttl=settings.lease_ttl)


def _prepare_backup(settings: LiteFSSettings, litefs_url: str) -> Command:
    """Write the backup process's configuration, and return its command; an empty one without BACKUP."""
    if settings.backup is None:
        return ()
    path = settings.run_path / BACKUP_CONFIG
    BackupConfig(
        name=settings.cluster.this_name,
        url=settings.backup,
        keep=settings.backup_keep,
        databases=tuple(database.name for database in settings.databases),
        mount_path=real_mount_path(settings.mount_path),
        data_path=settings.data_path,
        run_path=settings.run_path,
        litefs_url=litefs_url,
        is_raft=settings.has_lease_process,
    ).write(path)
    return (sys.executable, "-P", "-m", "litefs_django._litefs.backup", str(path))


def _prepare_metrics(settings: LiteFSSettings) -> None:
    """Create the directory in which prometheus_client collects the metrics of the application's processes."""
    if settings.metrics is None or _METRICS_VARIABLE in os.environ or find_spec("prometheus_client") is None:
        return
    directory = settings.metrics_path
    directory.mkdir(exist_ok=True)  # it may be a mount
    for path in directory.iterdir():
        if path.is_file():
            path.unlink()
    directory.chmod(0o1777)  # the application may run as another user
    os.environ[_METRICS_VARIABLE] = str(directory)


def _check_members(settings: LiteFSSettings, peers: Peers) -> None:
    """Raise SupervisorError if a member is not in NODES: this node could not replicate from it."""
    members = RaftFile(settings.data_path / RAFT_DIRECTORY).record.member_list.names
    missing = set(members) - {node.name for node in settings.cluster.nodes}
    for name in peers.urls.keys() - {settings.cluster.this_name}:
        if missing:  # they may have been removed while this node was down, so ask the others
            with suppress(SupervisorError):
                lease = LeaseStatus.read(ask_node(peers, name, "status", timeout=_ANSWER_TIMEOUT)["lease"])
                if lease is not None and lease.members:
                    missing.intersection_update(lease.members)
    if missing:
        name = min(missing)
        raise SupervisorError(
            f'LITEFS["NODES"] does not contain all members of the cluster: {", ".join(sorted(missing))}. Add them, or '
            f'first run "manage.py litefs_members --remove {name}" on a running node. If a majority of the members is '
            "lost for good, use --bootstrap."
        )


def _check_relay_port(this: Node) -> None:
    assert this.relay_port is not None
    if problem := bind_problem(this.address, this.relay_port):
        raise SupervisorError(
            f'LITEFS["NODES"]["{this.name}"]: cannot listen on {this.address}, port {this.relay_port} '
            f'({problem.strerror}). "ADDRESS" must be an address of this machine, and "RELAY_PORT" a free port.'
        )


def _install_helper(settings: LiteFSSettings) -> Path:
    """Install the bundled fusermount3 and return its directory. Raise SupervisorError if it cannot be executed."""
    for directory in (settings.run_path / "bin", settings.data_path / "bin"):
        fusermount.install_helper(directory)
        if os.access(directory / "fusermount3", os.X_OK):  # False on file systems mounted noexec
            return directory
    raise SupervisorError(
        f"fusermount3 is missing, and {settings.run_path} and {settings.data_path} are mounted noexec. "
        "Install the system package fuse3."
    )


def become_supervisor(config: Path) -> NoReturn:
    """Replace this process with the supervisor, which imports nothing from the project."""
    package = str(Path(__file__).parents[3])
    if os.path.abspath(sys.path[0]) == package:
        # -P removes this directory from the path, but it contains litefs_django.
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), package]))
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, "-P", "-m", "litefs_django._litefs.supervisor", str(config)])


def _find_litefs(config: ConfigGenerator, commands: Sequence[Command]) -> Path:
    """Return the verified binary. Raise SupervisorError with everything that is missing on this machine."""
    missing = [_missing_command(argv[0]) for argv in commands if shutil.which(argv[0]) is None]
    problems = [
        f"{requirement.missing} is missing. Run: {requirement.command}"
        for requirement in missing_requirements(os.geteuid() == 0, config.settings.allow_other)
    ]
    litefs = Path()
    try:
        litefs = binary.find(config.settings.binary)
        binary.verify(litefs)
    except LiteFSError as error:
        problems.append(str(error))
    if problems:
        missing += ["LiteFS cannot run here:", *(f"- {problem}" for problem in problems)]
    if missing:
        raise SupervisorError("\n".join(missing))
    return litefs


def _missing_command(name: str) -> str:
    if os.path.dirname(name):
        return f"Command not found: {name!r}."
    in_environment = Path(sys.executable).parent / name
    if in_environment.exists():
        return f"Command not found on PATH: {name!r}. Use {str(in_environment)!r}, or activate its virtual environment."
    return f"Command not found on PATH: {name!r}. Install it, or activate its virtual environment."


def _check_environment() -> None:
    """Raise SupervisorError if the environment enables LiteFS's backups (mount_linux.go)."""
    if os.environ.get("LITEFS_CLOUD_TOKEN", "").strip():
        raise SupervisorError(
            "The environment variable LITEFS_CLOUD_TOKEN is set. With it, LiteFS replaces the live database if it "
            'differs from the backup, and loses acknowledged writes. Unset it. For backups, set LITEFS["BACKUP"].'
        )


def _check_port(settings: LiteFSSettings) -> None:
    """Raise SupervisorError with the name of the process that uses LiteFS's port. LiteFS does not log it."""
    if (listener := find_listener(settings)) is not None:
        host, port = host_and_port(settings)
        raise SupervisorError(
            f'LITEFS["NODES"]["{settings.cluster.this_name}"]: LiteFS cannot listen on {host or "all addresses"}, port '
            f'{port}: {listener} listens there. Stop it, or set another "HTTP_PORT" for this node.'
        )
