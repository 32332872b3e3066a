"""Raft members in processes: `python -m tests.unit.cluster.raft.members CONFIG` runs one."""

import asyncio
import json
import logging
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.raft.admin_changes import add_or_remove
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.state import Acquire, Barrier, Command, CommandResult, decode, encode
from litefs_django.cluster.replication.relay import Relay
from litefs_django.system.errors import LiteFSError
from litefs_django.system.processes import add_niceness
from tests.support.fork_server import FORKED
from tests.support.machine import ROOT, SECRET, CleanedUp, free_ports, wait_until

UNREADABLE_SNAPSHOT = "Cannot read the leader's snapshot"
TTL = 1.3  # so a restarted member votes after 1.5 s


class Member:
    """A member, and requests to its process."""

    def __init__(self, name: str, addresses: dict[str, str], directory: Path, **options: Any) -> None:
        self.name = name
        self.directory = directory / name
        self.options: dict[str, Any] = {"addresses": addresses, "secrets": [SECRET], "ttl": TTL, **options}
        self.log = directory / f"{name}.log"
        self._process: subprocess.Popen[str] | None = None

    def __repr__(self) -> str:
        return f"<Member {self.name}>"

    def start(self, **options: Any) -> None:
        config = {"name": self.name, "directory": str(self.directory), **self.options, **options}
        with self.log.open("a") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.unit.cluster.raft.members", json.dumps(config)],
                cwd=ROOT,
                env=os.environ | FORKED,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def _request(self, **request: Any) -> Any:
        assert self._process is not None
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            self._process.stdin.write(json.dumps(request) + "\n")
            self._process.stdin.flush()
            return json.loads(self._process.stdout.readline())
        except (OSError, ValueError) as error:
            raise AssertionError(f"{self} has ended: {self.log.read_text()}") from error

    def propose(self, command: Command, timeout: float = 30.0) -> dict[str, Any] | None:
        """Return the CommandResult as a dict; None if it is unknown after `timeout` seconds."""
        result: dict[str, Any] | None = self._request(propose=encode(command), timeout=timeout)
        return result

    def acquire(self, session: str, cluster_id: str = "") -> bool:
        """Return True if this member has acquired the lease."""
        after, ttl = self.status()["state"]["grants"], self.options["ttl"]
        result = self.propose(
            Acquire(session=session, node=self.name, value="", ttl=ttl, after=after, cluster_id=cluster_id)
        )
        return result is not None and result["is_done"]

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = self._request()
        return status

    def change(self, **change: str) -> str:
        """Add or remove a member. Return the error, or ""."""

        def step() -> dict[str, str]:
            result: dict[str, str] = self._request(change=change)
            return {} if "waiting" in result else result

        return wait_until(step, f"{change} is done", context=self.log.read_text).get("error", "")

    def is_committing(self) -> bool:
        return self.propose(Barrier(), timeout=0.5) is not None

    def compact(self) -> None:
        """Drop the applied entries of its log, as PySyncObj does after some minutes."""
        wait_until(lambda: self._request(compact=True)["first"] > 1, "the log is compacted", context=self.log.read_text)

    def send(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()

    def wait(self) -> int:
        """Return the exit status."""
        assert self._process is not None
        return self._process.wait(60)


class Members(CleanedUp, list[Member]):
    """All members of a cluster. The context manager starts and kills them."""

    def __init__(self, count: int, directory: Path, **options: Any) -> None:
        ports = free_ports(count)
        self.addresses = {f"web{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, start=1)}
        super().__init__(Member(name, self.addresses, directory, **options) for name in self.addresses)

    def start(self) -> None:
        for member in self:
            member.start()

    def clean_up(self) -> None:
        for member in self:
            member.kill()

    def logs(self) -> str:
        return "\n".join(f"--- {member.name}\n{member.log.read_text()}" for member in self)

    def wait_committing(self, members: Iterable[Member] | None = None) -> None:
        """Wait until a command of each of these members is committed; by default, of all."""
        for member in self if members is None else members:
            wait_until(member.is_committing, f"{member.name} commits", context=self.logs)

    def leader(self, members: Sequence[Member] | None = None) -> Member:
        """Wait until these members, by default all, have the same leader, and return it."""
        followers = self if members is None else members

        def common_leader() -> str | None:
            leaders = {member.status()["leader"] for member in followers}
            return leaders.pop() if len(leaders) == 1 else None

        name = wait_until(common_leader, "all follow one leader", context=self.logs)
        return next(member for member in self if member.name == name)


async def _run(config: dict[str, Any]) -> None:
    name, directory = config.pop("name"), Path(config.pop("directory"))
    identity = issue(name, tuple(config.pop("secrets")))
    addresses = config.pop("addresses")
    member = LocalMember(name, addresses, **config, directory=directory)
    relay = Relay(
        identity,
        addresses,
        litefs=("127.0.0.1", 1),
        control=Path("/nonexistent"),
        holds=lambda member: False,
        serve_raft=member.connections.serve,
    )
    await relay.start()
    connecting = asyncio.create_task(member.connections.run(relay.connect_raft))
    threading.Thread(target=_serve, args=(member,), daemon=True).start()
    try:
        await member.run()
    finally:
        connecting.cancel()
        await relay.close()


def _serve(member: LocalMember) -> None:
    for line in sys.stdin:
        request = json.loads(line)
        answer: Any = asdict(member.status()) | {"cluster_id": member.cluster_id}
        if "compact" in request:
            member._raft.forceLogCompaction()
            answer["first"] = member._raft.log[0][1]
        if "change" in request:
            answer = add_or_remove(member, **request["change"]).as_json()
        if "propose" in request:
            answer = _propose(member, request["propose"], request["timeout"])
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()
    os.kill(os.getpid(), signal.SIGKILL)


def _propose(member: LocalMember, text: str, timeout: float) -> dict[str, Any] | None:
    command = decode(text)
    assert command is not None
    results: queue.Queue[CommandResult | None] = queue.Queue()
    member.propose(command, results.put)
    try:
        result = results.get(timeout=timeout)
    except queue.Empty:
        return None
    return asdict(result) if result else None


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(created).3f %(name)s %(message)s")
    add_niceness(-10)  # as the lease process
    try:
        asyncio.run(_run(json.loads(sys.argv[1])))
    except LiteFSError as error:
        sys.exit(str(error))
