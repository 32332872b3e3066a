"""The backup process of one node. While the node is the primary, it stores the transactions of all databases."""

import logging
import os
import resource
import signal
import sys
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial

from litefs_django.backup.bucket import endpoint_variable
from litefs_django.backup.cluster_memory import ClusterMemory, place_of
from litefs_django.backup.job import Job, Role, Shared
from litefs_django.backup.process_config import BackupConfig
from litefs_django.backup.status_file import StatusFile
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.conf.validators import database_name_problem
from litefs_django.ipc.log_format import LevelFormatter
from litefs_django.ipc.node_file import NodeFile
from litefs_django.litefs.api import LiteFSClient
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import LiteFSError, MountError
from litefs_django.system.system_calls import limit_free_memory
from litefs_django.system.threads import Loop, run_in_thread

logger = logging.getLogger("litefs_django.backup")

_LAST_COMMIT = 0.02  # seconds in which a commit of the second before becomes visible
_STEP_TIME = 0.5  # seconds for which the status file waits for the steps
_CLUSTER_INTERVAL = 2.0  # seconds between two looks at LiteFS's state, and at takeover requests
_LITEFS_TIMEOUT = 1.0  # seconds
# For all added databases together.
_STORING_THREADS = 32
_MAINTENANCE_THREADS = 8
_LAST_UPLOAD = 10  # seconds after SIGTERM


def run(config: BackupConfig) -> int:
    """Run until SIGTERM. Then store what is left, and return the exit code."""
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(LevelFormatter("%(message)s"))
    logging.basicConfig(handlers=[handler], level=logging.INFO)
    limit_free_memory()
    with suppress(ValueError, OSError):  # each database has its own connections to the storage
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    stop = threading.Event()

    def handle_stop(*args: object) -> None:
        stop.set()
        signal.alarm(_LAST_UPLOAD)  # a storage that does not answer must not keep the process

    signal.signal(signal.SIGTERM, handle_stop)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C reaches all processes: the supervisor decides
    threading.excepthook = _exit_after_error
    if variable := endpoint_variable(config.url):
        logger.warning('LITEFS["BACKUP"] has no endpoint, so the backup goes to %s=%s', variable, os.environ[variable])
    place = place_of(config.data_path)
    cluster = ClusterMemory(name=config.name, site=config.databases, place=place, has_peers=config.has_peers)
    litefs = LiteFSClient(config.litefs_url, _LITEFS_TIMEOUT, idle=deque())
    Loop("backup-cluster", partial(cluster.update, litefs), _CLUSTER_INTERVAL).start().wake()
    jobs = _Jobs(config, cluster, litefs, stop)
    if cluster.has_peers:
        Loop("backup-consent", jobs.answer_takeover_requests, _CLUSTER_INTERVAL).start()
    thread = threading.Thread(target=jobs.run)
    thread.start()
    thread.join()
    return 0


def _exit_after_error(arguments: threading.ExceptHookArgs) -> None:
    """End the process if one of its threads has died. The supervisor starts a new one."""
    try:
        logger.error("internal error, restarting", exc_info=arguments.exc_value)
    finally:
        os._exit(1)


def _own_threads() -> tuple[ThreadPoolExecutor, ThreadPoolExecutor]:
    """Return the pools for the steps and for the maintenance of one database."""
    # The second thread of the maintenance is for a new owner, while the former one's run is ending.
    return ThreadPoolExecutor(1), ThreadPoolExecutor(2)


class _Jobs:
    """Advances a job for each database at the beginning of each second."""

    def __init__(
        self, config: BackupConfig, cluster: ClusterMemory, litefs: LiteFSClient, stop: threading.Event
    ) -> None:
        self._config = config
        self._mount = LiteFSMount(config.mount_path)
        self._node_file = NodeFile(config.run_path)
        self._status = StatusFile(config.run_path)
        self._shared = Shared(config, cluster, self._status, stop, self._find_role, partial(cluster.update, litefs))
        self._threads = ThreadPoolExecutor(_STORING_THREADS), ThreadPoolExecutor(_MAINTENANCE_THREADS)
        self._jobs = self._shared.jobs
        for name in config.databases:
            self._jobs[name] = Job(name, self._shared, *_own_threads(), None)
        self._leader = next(iter(self._jobs.values()), None)

    def run(self) -> None:
        while not self._shared.stop.wait(1 - time.time() % 1 + _LAST_COMMIT):
            with suppress(OSError):  # LiteFS has not started yet, or the supervisor reports the disk
                self._add_jobs()
            second = int(time.time())
            role = self._find_role()
            steps = [job.advance(second, role) for job in self._jobs.values()]
            wait(filter(None, steps), _STEP_TIME)
            self._status.write()
        for finishing in [run_in_thread(job.finish) for job in self._jobs.values()]:
            with suppress(LiteFSError, OSError):  # the next owner stores what is left
                finishing.result()

    def answer_takeover_requests(self) -> None:
        cluster = self._shared.cluster
        for job in list(self._jobs.values()):
            if cluster.primary is not None and not self._shared.stop.is_set():
                with suppress(LiteFSError):  # the primary reports a storage that fails
                    job.answer_takeover_request()

    def _add_jobs(self) -> None:
        for name in os.listdir(self._config.data_path / "dbs"):
            if name not in self._jobs and not database_name_problem(name):
                self._status.add(name)
                # Other databases wait for the backup of the files, and can block all shared threads.
                threads = _own_threads() if name == DIRECTORIES_DATABASE.name else self._threads
                self._jobs[name] = Job(name, self._shared, *threads, self._leader)

    def _find_role(self) -> Role:
        name = self._find_existing_database()
        try:
            if name is None or not self._mount.is_primary(name):
                return Role.REPLICA
        except MountError:
            return Role.UNKNOWN
        if not self._node_file.has_valid_lease():
            return Role.UNKNOWN
        return Role.PRIMARY

    def _find_existing_database(self) -> str | None:
        """Search LiteFS's own files. Looking for a missing file on the mount can deadlock it while its role changes."""
        directory = self._config.data_path / "dbs"
        names = list(self._jobs)  # steps call this, too, while `run` adds jobs
        for file in ("database", "ltx"):
            for name in names:
                if os.path.exists(directory / name / file):
                    return name
        return None
