"""Start of a node: checks everything, writes the configuration files, and turns this process into the supervisor."""

import os
import secrets
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from litefs_django.alerts import watch_config
from litefs_django.backup.process_config import BackupConfig
from litefs_django.cluster.election.process_config import LeaseProcessConfig
from litefs_django.cluster.peers.applications import https_identity
from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.peers.control import ProgressCallback
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.cluster.raft.links.cluster_token import forget_token
from litefs_django.cluster.raft.raft_file import RAFT_DIRECTORY, RaftFile
from litefs_django.conf.changed_settings import as_text
from litefs_django.conf.directories import real_mount_path
from litefs_django.conf.generate import LEASE_KEY, ConfigGenerator
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.litefs.install import binary
from litefs_django.litefs.install.requirements import missing_requirements
from litefs_django.supervisor.start import health_settings
from litefs_django.supervisor.start.application_files import create_application_files
from litefs_django.supervisor.start.directory_locks import lock_directory, lock_mount_path, prepare_shared_directories
from litefs_django.supervisor.start.joining import check_joining, check_members, check_name, check_unlisted
from litefs_django.supervisor.start.listening import check_relay_port, wait_for_address
from litefs_django.supervisor.supervisor_config import Command, LeaseCommand, SupervisorConfig
from litefs_django.system import unix_socket
from litefs_django.system.addresses import choose_loopback_address
from litefs_django.system.errors import LiteFSError, SupervisorError
from litefs_django.system.mutual_tls import Identity
from litefs_django.system.paths import exists

LITEFS_CONFIG = "litefs.yml"
_REPLICA_CONFIG = "replica.yml"
LEASE_CONFIG = "lease.json"
LEASE_SOCKET = "lease"
BACKUP_CONFIG = "backup.json"
SUPERVISOR_CONFIG = "node.json"


def prepare(
    settings: LiteFSSettings,
    application: Command,
    *,
    on_primary: Sequence[Command] = (),
    restore: Command = (),
    migrate: Command = (),
    reload: Command = (),
    alert: Command = (),
    directory_settings: str = "",
    is_bootstrap: bool = False,
    report: ProgressCallback = lambda text: None,
) -> Path:
    """Lock the node's directories and write its configuration files. Return the path for `become_supervisor`.

    Wait for the node's address if this machine does not have it yet, and `report` that. Raise LiteFSError if the node
    cannot start.
    """
    _check_environment()
    litefs = _find_litefs(settings, [application, *on_primary])
    mount_path = real_mount_path(settings.mount_path)
    # Nothing is written before these locks are held: the files could belong to a node that is running.
    directory_locks = _lock_directories(settings)
    directory_locks += (lock_mount_path(mount_path),)
    directories = prepare_shared_directories(settings)
    wait_for_address(settings, report)
    check_joining(settings)

    litefs_url, lease = _prepare_litefs(settings, is_bootstrap=is_bootstrap)
    create_application_files(settings)
    health_settings.write(settings)
    watch_config.write_config(settings, alert)

    config = _basic_config(settings, lease, directory_locks)
    config = replace(
        config,
        mount_path=mount_path,
        urls={**config.urls, config.name: litefs_url},
        applications={node.name: node.url for node in settings.cluster.data_nodes if node.url},
        witnesses={node.name: node.relay_url for node in settings.cluster.nodes if node.is_witness},
        https_identity=https_identity(settings),
        databases=tuple(database.name for database in settings.all_databases),
        directories=directories,
        directory_settings=directory_settings,
        is_bootstrap=is_bootstrap,
        litefs=_mount_command(litefs, settings.run_path / LITEFS_CONFIG),
        litefs_as_replica=_mount_command(litefs, settings.run_path / _REPLICA_CONFIG),
        search_path=os.environ.get("PATH", os.defpath),
        application=application,
        backup=_prepare_backup(config, settings, litefs_url),
        on_primary=tuple(on_primary),
        restore=restore,
        migrate=migrate,
        reload=reload,
        stop_timeout=settings.stop_timeout,
        drain_time=settings.drain_time,
        max_lag=settings.max_lag,
        max_replication_wait=settings.max_replication_wait,
    )
    return _write(config)


def prepare_witness(
    settings: LiteFSSettings,
    *,
    alert: Command = (),
    is_bootstrap: bool = False,
    report: ProgressCallback = lambda text: None,
) -> Path:
    """Do the same as `prepare` for a witness."""
    directory_locks = _lock_directories(settings)
    # directory_locks.py recognizes a DATA_PATH by this directory. A witness has no LiteFS that would create it.
    with suppress(OSError):
        (settings.data_path / "dbs").mkdir(exist_ok=True)
    wait_for_address(settings, report)
    watch_config.write_config(settings, alert)
    lease = _prepare_lease(settings, litefs_url=None, is_bootstrap=is_bootstrap)
    return _write(_basic_config(settings, lease, directory_locks))


def _basic_config(settings: LiteFSSettings, lease: LeaseCommand, locks: tuple[int, ...]) -> SupervisorConfig:
    """Return the part that witnesses need, too."""
    peers = peers_from_settings(settings)
    return SupervisorConfig(
        name=settings.cluster.this_name,
        primary=settings.cluster.primary,
        mount_path=settings.mount_path,
        data_path=settings.data_path,
        run_path=settings.run_path,
        urls=peers.urls,
        identity=_identity(settings),
        lease=lease,
        directory_locks=locks,
        settings=as_text(settings),
    )


def _identity(settings: LiteFSSettings) -> Identity:
    """Return this node's certificate. A single node needs no SECRET, since no other one has to accept it."""
    return issue(settings.cluster.this_name, settings.secrets or (secrets.token_urlsafe(),))


def _lock_directories(settings: LiteFSSettings) -> tuple[int, ...]:
    return (
        lock_directory("RUN_PATH", settings.run_path, is_open_to_group=settings.allow_other),
        lock_directory("DATA_PATH", settings.data_path),
    )


def _write(config: SupervisorConfig) -> Path:
    """Write the configuration and return its path. Keep the node's descriptors open for the supervisor."""
    path = config.run_path / SUPERVISOR_CONFIG
    config.write(path)
    config.set_inheritable(True)
    return path


def _prepare_litefs(settings: LiteFSSettings, *, is_bootstrap: bool) -> tuple[str, LeaseCommand]:
    """Write LiteFS's configuration. Return the local URL of its API, and the lease process."""
    address = choose_loopback_address()
    url = f"http://{address}"
    lease = _prepare_lease(settings, url, is_bootstrap=is_bootstrap)
    generator = ConfigGenerator(settings, address)
    generator.write(settings.run_path / LITEFS_CONFIG)
    generator.write_for_replica(settings.run_path / _REPLICA_CONFIG)
    return url, lease


def _mount_command(litefs: Path, config: Path) -> Command:
    return (str(litefs), "mount", "-config", str(config), "-no-expand-env")


def _prepare_lease(settings: LiteFSSettings, litefs_url: str | None, *, is_bootstrap: bool) -> LeaseCommand:
    """Write the lease process's configuration and open its socket. Call this after DATA_PATH is locked."""
    cluster = settings.cluster
    this = cluster.this_node
    peers = peers_from_settings(settings)
    identity = _identity(settings)
    check_relay_port(settings)
    check_name(cluster, identity)
    if not cluster.is_listed:
        check_unlisted(settings)
    elif not is_bootstrap and not settings.has_fixed_primary:
        check_members(cluster, peers, RaftFile(settings.data_path / RAFT_DIRECTORY))
    forget_token(settings.run_path)
    path = settings.run_path / LEASE_SOCKET
    listener = unix_socket.listen(path)
    addresses = {node.name: f"{node.address}:{node.relay_port}" for node in cluster.nodes}
    # This node listens on its own entry, which BIND_ADDRESS can change.
    addresses[this.name] = f"{settings.relay_host}:{settings.relay_port}"
    urls = dict(peers.urls)
    if litefs_url is not None:
        urls[this.name] = litefs_url
    LeaseProcessConfig(
        name=this.name,
        nodes=addresses,
        urls=urls,
        identity=identity,
        ttl=settings.lease_ttl,
        shortest_ttl=settings.shortest_lease,
        directory=_prepare_raft_directory(settings),
        data_path=settings.data_path,
        is_bootstrap=is_bootstrap,
        listener=listener.fileno(),
        key=LEASE_KEY,
        litefs_url=litefs_url,
        run_path=settings.run_path,
        fixed_primary=cluster.primary,
        synchronous_mode=settings.synchronous_mode,
        priority=0 if this.is_witness else this.priority,
        candidates=tuple(node.name for node in cluster.data_nodes if node.priority > 0),
        application=this.url,
        https_identity=https_identity(settings),
    ).write(settings.run_path / LEASE_CONFIG)
    command = (sys.executable, "-P", "-m", "litefs_django.cluster.election", str(settings.run_path / LEASE_CONFIG))
    return LeaseCommand(command=command, listener=listener.detach(), path=path, ttl=settings.shortest_lease)


def _prepare_raft_directory(settings: LiteFSSettings) -> Path:
    """Return the directory for Raft's files. An unlisted node keeps none: it can get another name, or other nodes."""
    if settings.cluster.is_listed:
        return settings.data_path / RAFT_DIRECTORY
    directory = settings.run_path / RAFT_DIRECTORY
    with suppress(FileNotFoundError):
        shutil.rmtree(directory)
    return directory


def _prepare_backup(config: SupervisorConfig, settings: LiteFSSettings, litefs_url: str) -> Command:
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
        # With a fixed primary, no other node can become the primary.
        has_peers=config.is_elected and bool(config.others),
    ).write(path)
    return (sys.executable, "-P", "-m", "litefs_django.backup", str(path))


def become_supervisor(config: Path, *, is_verbose: bool) -> NoReturn:
    """Replace this process with the supervisor, which imports nothing from the project."""
    package = str(Path(__file__).parents[3])
    if os.path.abspath(sys.path[0]) == package:
        # -P removes this directory from the path, but it contains litefs_django.
        current = os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = f"{current}{os.pathsep}{package}" if current else package
    sys.stdout.flush()
    sys.stderr.flush()
    options = ["--verbose"] if is_verbose else []
    os.execv(sys.executable, [sys.executable, "-P", "-m", "litefs_django.supervisor", str(config), *options])


def _find_litefs(settings: LiteFSSettings, commands: Sequence[Command]) -> Path:
    """Return the verified binary. Raise SupervisorError with everything that is missing on this machine."""
    lines = [_missing_command(argv[0]) for argv in commands if shutil.which(argv[0]) is None]
    problems = [
        f"{requirement.missing} is missing. Run: {requirement.command}"
        for requirement in missing_requirements(os.geteuid() == 0, settings.allow_other)
    ]
    try:
        litefs = binary.find(settings.binary)
        binary.verify(litefs)
    except LiteFSError as error:
        problems.append(str(error))
    if problems:
        lines.append("LiteFS cannot run here:")
        lines += [f"- {problem}" for problem in problems]
    if lines:
        raise SupervisorError("\n".join(lines))
    return litefs


def _missing_command(name: str) -> str:
    if os.path.dirname(name):
        return f"Command not found: {name!r}."
    in_environment = Path(sys.executable).parent / name
    if exists(in_environment):
        return f"Command not found on PATH: {name!r}. Use {str(in_environment)!r}, or activate its virtual environment."
    return f"Command not found on PATH: {name!r}. Install it, or activate its virtual environment."


def _check_environment() -> None:
    """Raise SupervisorError if the environment enables LiteFS's backups (mount_linux.go)."""
    if os.environ.get("LITEFS_CLOUD_TOKEN", "").strip():
        raise SupervisorError(
            "The environment variable LITEFS_CLOUD_TOKEN is set. With it, LiteFS replaces the live database if it "
            'differs from the backup, and loses acknowledged writes. Unset it. For backups, set LITEFS["BACKUP"].'
        )
