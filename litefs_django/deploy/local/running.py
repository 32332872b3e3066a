"""Reports on the running local nodes, for a developer who knows Django, but not LiteFS. Kills and starts them."""

import re
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from litefs_django.deploy.console import Console
from litefs_django.deploy.local import nodes
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.nodes import Node
from litefs_django.deploy.local.stop_signals import delayed_signals, ignore_signals
from litefs_django.deploy.local.workspace import NAMES, Address, Workspace
from litefs_django.deploy.on_machine.site_files.unshared import Unshared, find_unshared_static
from litefs_django.deploy.read_only import place_for_lines
from litefs_django.system.processes import exit_reason

# The format of supervisor/processes/output.py. The site's server prints its lines as they are.
_SUPERVISED = re.compile(r"\S+ \S+ (?P<level>[A-Z]+) web\d (?P<process>[\w-]+) \| (?P<text>.*)", re.DOTALL)
_WORKER_EXIT = re.compile(r"primary-(\d+ exited: .*)")  # on_primary.py, beside it, names the workers and logs this
_MIN_PAUSE = 1.0  # seconds between two searches for written files
_PAUSE_FACTOR = 20  # times a search's processor time, so a large project takes at most 5% of a processor
_WELCOME = """
The site runs on three nodes, with a copy of its data:

{urls}

In another terminal, try:

    python manage.py litefs_local status          # runs litefs_status
    python manage.py litefs_local kill {primary}       # the primary; another node takes over
    python manage.py litefs_local start {primary}
    python manage.py litefs_local manage createsuperuser

Ctrl-C stops the nodes, and deletes the copy. Their log follows.
"""


class RunningCluster:
    """Reports the changes of the running nodes, and takes the requests of other terminals."""

    def __init__(self, site: LocalSite, members: dict[str, Node], workspace: Workspace, console: Console) -> None:
        self._site = site
        self._nodes = members
        self._workspace = workspace
        self._console = console
        self._written = WrittenFiles(site)

    def _publish(self) -> None:
        addresses = {}
        for name, node in self._nodes.items():
            pid = node.process.pid if node.process else None
            addresses[name] = Address(node.port, pid, str(node.directory), dict(node.variables))
        self._workspace.publish(addresses)

    def serve(self, first_primary: Node) -> NoReturn:
        """Print the nodes' addresses and their log, and follow the requests of other terminals."""
        self._publish()
        workers = self._site.deploy.workers
        if workers:
            self._console.note(f"\nWorkers on the primary: {'; '.join(workers)}")
        urls = "\n".join(f"    {name}  {node.url}/" for name, node in self._nodes.items())
        self._console.note(_WELCOME.format(urls=urls, primary=first_primary.name))
        roles = Roles(first_primary.name, has_workers=bool(workers))
        for node in self._nodes.values():
            node.reword = None if self._console.verbosity > 1 else for_developer
            node.show = True
        while True:
            for name, node in self._nodes.items():
                code = node.take_exit_code()
                if code is not None:
                    self._console.note(f"{node.last_lines()}{name} has ended ({exit_reason(code)}).")
                    self._publish()
            for name, action in self._workspace.requests():
                self._act(self._nodes[name], action)
            running = {name: node.mount_path for name, node in self._nodes.items() if node.is_running()}
            if change := roles.update(nodes.find_primary(running), running):
                self._console.note(change)
            if time.monotonic() >= self._written.next_search:
                self._report_written()
            time.sleep(0.1)

    def _report_written(self) -> None:
        if text := self._written.report():
            self._console.note(text)

    def _act(self, node: Node, action: str) -> None:
        root = self._site.disks[node.name].copy_of(Path("/"))
        with delayed_signals():
            if action == "kill" and node.is_running():
                node.kill()
                nodes.release_shared(root)
                self._console.note(f"{node.name} was killed.")
            elif action == "start" and not node.is_running():
                nodes.release_shared(root)  # the node may have died by itself
                node.start()
                self._console.note(f"{node.name} starts again.")
        self._publish()

    def stop(self) -> None:
        ignore_signals()
        for node in self._nodes.values():
            node.show = False
        try:
            self._report_written()
        finally:  # the workspace is removed next, also if the output is closed
            with suppress(OSError):  # the nodes must also stop on a full disk
                self._workspace.withdraw()
            for problem in nodes.stop_all([node for node in self._nodes.values() if node.is_running()]):
                self._console.note(problem)


def for_developer(line: str) -> str:
    """Return a node's line as the launcher prints it; "" for a line about the internals of the cluster."""
    found = _SUPERVISED.fullmatch(line)
    if found is None:
        return line
    level, process, text = found.groups()
    if process.startswith("primary-"):
        return f"worker: {text}" if level == "INFO" else f"worker: {level} {text}"
    if exited := _WORKER_EXIT.match(text):
        return f"worker {exited[1]}\n"
    # `Roles` describes a failover. The supervisor reports those failures of LiteFS that last.
    return f"{level} {text}" if process != "litefs" and level in ("ERROR", "CRITICAL") else ""


class Roles:
    """Describes each change of the primary in one line."""

    def __init__(self, primary: str, *, has_workers: bool) -> None:
        self._has_workers = has_workers
        self._primary: str | None = primary
        self._has_majority = True
        self._last_seen = time.monotonic()

    def update(self, primary: str | None, running: Collection[str]) -> str:
        """Take the current primary and the running nodes. Return a sentence if that is a change, or else ""."""
        has_majority = len(running) > 1
        if not has_majority:
            primary = None  # its lease is about to expire
        has_changed = primary != self._primary or has_majority != self._has_majority
        self._primary = primary
        self._has_majority = has_majority
        text = self._describe(running) if has_changed else ""
        if primary:
            self._last_seen = time.monotonic()
        return text

    def _describe(self, running: Collection[str]) -> str:
        if not self._has_majority:
            return "Writes fail until two nodes run again."
        if self._primary is None:
            return "There is no primary. Requests wait while the nodes elect one."
        text = f"{self._primary} is the primary now, after {time.monotonic() - self._last_seen:.1f} s. Writes continue."
        if self._has_workers and len(running) < len(NAMES):
            text += " The workers start after a delay, so that they do not run on two nodes at once."
        return text


class WrittenFiles:
    """Searches STATIC_ROOT on the nodes for files that only one of them has. Create it once the project is copied."""

    def __init__(self, site: LocalSite) -> None:
        self._site = site
        self._since = time.time_ns()  # by the wall clock, like the times of files
        self._reported: set[str] = set()
        self.next_search = 0.0  # by the monotonic clock

    def report(self) -> str:
        """Return a paragraph with the directories that are new since the last call, or ""."""
        began = time.thread_time()
        new = {found.directory: found for found in self._find() if found.directory not in self._reported}
        self._reported.update(new)
        processor_time = time.thread_time() - began
        self.next_search = time.monotonic() + max(_MIN_PAUSE, _PAUSE_FACTOR * processor_time)
        place = place_for_lines(self._site.directory)
        return "\n".join(f"\nWarning: {found.describe(*place)}" for found in new.values())

    def _find(self) -> Iterator[Unshared]:
        for disk in self._site.disks.values():
            yield from find_unshared_static(disk.static_root, self._since)
