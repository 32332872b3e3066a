"""The node's lease process (Raft): starts and restarts it, and returns the lease when LiteFS exits."""

import json
import logging
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Any
from urllib.parse import urlencode

from litefs_django.cluster.peers.control import ProgressCallback
from litefs_django.cluster.raft.lease_status import ChangeResult, ChangeStatus, LeaseStatus
from litefs_django.cluster.raft.rules.timing import LOSS_ACCEPTED_FOR, StallDetector
from litefs_django.ipc.node_file import NodeFileWriter, boottime_ns
from litefs_django.supervisor.processes.children import ChildProcess, ProcessManager, RestartedProcess
from litefs_django.supervisor.supervisor_config import LeaseCommand
from litefs_django.system import unix_socket
from litefs_django.system.errors import ProcessFailed, SupervisorError
from litefs_django.system.threads import Loop
from litefs_django.system.waiting import wait_for

logger = logging.getLogger(__name__)

NAME = "lease"

# Seconds.
_GRACE = 1.0  # between SIGTERM and SIGKILL
_ANSWER_TIMEOUT = 1.0
_RETRY_INTERVAL = 0.1
_CHANGE_INTERVAL = 0.05  # between two requests for a change
_CHANGE_TIMEOUT = 10.0  # for a change of the members
_GRANT_TIME = 3.0  # from LiteFS's request for the lease until the result is known
_HANG_TIMEOUT = 30.0  # without a heartbeat; longer than a loaded machine or a short SIGSTOP delays it


class LeaseProcess(RestartedProcess):
    """Runs the lease process, and sends it requests. Calls `wake`, from another thread, when LiteFS may start."""

    death_signal = signal.SIGKILL

    def __init__(
        self,
        spec: LeaseCommand,
        children: ProcessManager,
        node_file: NodeFileWriter,
        wake: Callable[[], None],
    ) -> None:
        super().__init__(NAME, spec.command, children, [spec.listener])
        self._spec = spec
        self._node_file = node_file
        self._wake = wake
        self._stall_detector = StallDetector(_HANG_TIMEOUT)
        self._releasing: Loop | None = None  # the main thread sets it, and the loop itself resets it at its end

    @property
    def can_start_litefs(self) -> bool:
        """False until the previous LiteFS's lease is returned or expired: a new one could be returned instead."""
        return self._releasing is None

    def ensure_running(self) -> None:
        """Start or restart the process if necessary. Raise SupervisorError if it refuses to start."""
        beat = self._node_file.lease_heartbeat
        if self.child is None or not self.child.is_running:
            self._stall_detector = StallDetector(_HANG_TIMEOUT)
            super().ensure_running()
        elif self._stall_detector.is_stalled(beat, time.monotonic(), is_due=beat > 0):
            if not self.child.is_stopping:
                logger.error("lease process not responding for %g s, restarting it", _HANG_TIMEOUT)
            self.child.stop(_GRACE)

    def _handle_exit(self, child: ChildProcess) -> None:
        super()._handle_exit(child)
        # After a first heartbeat, an error may be temporary.
        if child.returncode is not None and child.returncode > 0 and not self._node_file.lease_heartbeat:
            raise ProcessFailed("The lease process cannot start.", "lease")

    def kill(self) -> None:
        """Send SIGKILL. `ensure_running` starts the next process."""
        if self.child is not None:
            self.child.send_signal(signal.SIGKILL)

    def listen_again(self) -> None:
        """Replace a socket that was removed, and restart the process. Raise OSError."""
        with unix_socket.listen(self._spec.path) as listener:
            os.dup2(listener.fileno(), self._spec.listener, inheritable=False)
        self.kill()

    def release_lease(self) -> None:
        """Return the lease in a thread, so that other nodes need not wait until it expires."""
        self._releasing = Loop("release", self._release, 0.0)
        try:
            self._releasing.start()
        except RuntimeError:
            self._releasing = None
            raise

    def _release(self) -> None:
        """Try once to return the lease. End the thread if that has worked, or the lease has expired.

        A lease process that was stopped for a while could get the request after the next LiteFS has a lease. So each
        request is valid only until its timeout, in CLOCK_BOOTTIME, and the next one waits until then.
        """
        loop = self._releasing
        assert loop is not None
        valid_until = boottime_ns() + int(_ANSWER_TIMEOUT * 1e9)
        # This pause remains if the request raises an error.
        loop.interval = _ANSWER_TIMEOUT
        is_released = self._request("PUT", f"/litefs_django/left?until={valid_until}") is not None
        if is_released or boottime_ns() > self._node_file.deadline:
            loop.stop()
            self._releasing = None
            self._wake()
        else:
            loop.interval = max(_RETRY_INTERVAL, (valid_until - boottime_ns()) / 1e9)

    def status(self) -> LeaseStatus | None:
        """Return the state of the lease; None if the process does not answer."""
        return LeaseStatus.read(self.status_json())

    def status_json(self) -> dict[str, Any]:
        """Return the status unchanged, to pass it on: after a deploy, the process may be of a newer version."""
        answer = self._request("GET", "/litefs_django/status")
        return {} if answer is None else json.loads(answer)

    def name_successor(self, node: str) -> None:
        """Tell that node that commits are about to wait for its LiteFS. Ignore errors: this only saves time."""
        self._request("PUT", f"/litefs_django/successor?{urlencode({'node': node})}")

    def change_members(self, request: Mapping[str, Any], report: ProgressCallback) -> str:
        """Add the node `request["add"]`, or remove `request["remove"]`. Raise SupervisorError on failure."""
        query = urlencode({key: request[key] for key in ("add", "remove") if request.get(key)})
        return self._change(f"members?{query}")

    def accept_data_loss(self, name: str, report: ProgressCallback) -> str:
        """Make this node, `name`, the primary without the newest data. Raise SupervisorError on failure."""
        self._change("accept_data_loss")
        report(f"waiting until {name} is the primary")
        holder = wait_for(self.find_holder, LOSS_ACCEPTED_FOR + _GRANT_TIME, _RETRY_INTERVAL)
        if holder == name:
            return f"{name} is the primary now."
        if holder is not None:
            raise SupervisorError(f"{holder} has become the primary first. Nothing was given up.")
        status = self.status()
        if status is None or status.leader is None:
            raise SupervisorError(f"The majority was lost, so {name} may yet become the primary. See litefs_status.")
        raise SupervisorError(f"{name} has not become the primary. Nothing was given up. Its log has the reason.")

    def find_holder(self) -> str | None:
        """Return the node that holds the lease; None if there is none, or the process does not answer."""
        status = self.status()
        return status.holder if status else None

    def _change(self, path: str) -> str:
        """Repeat the request to the lease process until it is done. Raise SupervisorError on failure."""
        deadline = time.monotonic() + _CHANGE_TIMEOUT
        result = ChangeResult(ChangeStatus.PENDING)
        while time.monotonic() < deadline:
            answer = self._request("PUT", f"/litefs_django/{path}")
            result = ChangeResult.from_json(json.loads(answer or "{}"))
            if result.status is ChangeStatus.REJECTED:
                raise SupervisorError(result.message)
            if result.status is ChangeStatus.DONE:
                return result.message
            time.sleep(_CHANGE_INTERVAL)
        if result.status is ChangeStatus.BLOCKED:
            raise SupervisorError(result.message)
        raise SupervisorError(
            f"No majority of the members has confirmed the change within {_CHANGE_TIMEOUT:g} s. It may still take "
            "effect: see manage.py litefs_status."
        )

    def _request(self, method: str, path: str) -> bytes | None:
        """Return the response's body; None after an error."""
        with closing(HTTPConnection("lease")) as connection:
            try:
                connection.sock = unix_socket.connect(self._spec.path, _ANSWER_TIMEOUT)
                connection.request(method, path)
                response = connection.getresponse()
                body = response.read()
            except OSError, HTTPException:
                return None
        return body if response.status == 200 else None

    def stop(self) -> Iterator[str]:
        """Stop the process after LiteFS, whose lease is returned first. Yield the status."""
        deadline = time.monotonic() + _ANSWER_TIMEOUT
        while not self.can_start_litefs and time.monotonic() < deadline:
            yield "returning the lease"
        yield from self.stop_within(_GRACE, "stopping the lease process")
