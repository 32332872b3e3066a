"""The parts of `operations` that run litefs_deploy.

The machines are those of the deploy tests. The first has a worker for each core, and the others have one.
"""

import shutil
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial

from tests.benchmarks.operations_figures import Figures, Size, select_texts
from tests.support.machine import wait_until
from tests.system.deploy.conftest import new_machines, start_services
from tests.system.deploy.guestbook import FIRST, primary, wait_for_problems
from tests.system.deploy.machines import Machines, cached_wheels
from tests.system.deploy.project import MODELS, Project, request

DEAD_MACHINE = "litefs_deploy status with a dead machine, s"
MIGRATION = "litefs_deploy with a hold"
RESTORE = "litefs_deploy restore"

_CONSENT = ("--noinput", "--accept-data-loss")
_VISIT_INTERVAL = 0.2  # seconds


def measure_pauses(figures: Figures, size: Size, turns: int) -> None:
    with _deployed() as project:
        site = _Site(project, figures, size)
        site.fill(size.rows)
        for _ in range(turns):
            site.migrate()
            site.restore()
        site.lose_replica(turns)


def measure_subcommands(figures: Figures, sizes: Sequence[Size]) -> None:
    with _deployed() as project:
        rows = 0
        for size in sizes:
            site = _Site(project, figures, size)
            site.fill(size.rows - rows)
            rows = size.rows
            site.run("status", "status")
            site.run("logs", "logs")
            site.run("manage check", "manage", "check")
            site.run("download", "download", str(project.machines.directory / size.name))
            site.migrate()
            site.restore()


@contextmanager
def _deployed() -> Iterator[Project]:
    wheels = cached_wheels("django~=5.2.0", "gunicorn", "uvicorn[standard]", "uvicorn-worker", debian=13)
    with new_machines(13) as machines:
        start_services(machines, wheels)
        project = Project(machines)
        project.create()
        project.append(MODELS, "\nclass Option(models.Model):\n    name0 = models.TextField()")
        project.manage("makemigrations")
        machines.preinstall()
        machines.boot(1, 2, 3)
        project.deploy(*FIRST, "--backup=file:///shared", "--no-copy-data")
        yield project


class _Site:
    def __init__(self, project: Project, figures: Figures, size: Size) -> None:
        self._project = project
        self._machines = project.machines
        self._figures = figures
        self._size = size

    def run(self, name: str, *arguments: str, code: int = 0) -> str:
        start = partial(self._project.start, "litefs_deploy", *arguments)
        return self._figures.add_command(f"litefs_deploy {name}", self._size, start, code)

    def fill(self, rows: int) -> None:
        """Add so many rows, and the uploads of this size."""
        insert = "INSERT INTO guestbook_entry (text, note, title, picture) SELECT '', text, '', '' FROM "
        code = f"from django.db import connection; connection.cursor().execute({insert + f'({select_texts(rows)})'!r})"
        self._project.deploy("manage", "shell", f"--command={code}")
        uploads = self._machines.wheels / "uploads"  # the machines see this directory
        self._size.write_uploads(uploads)
        self._project.deploy("manage", "litefs_files", "import", "/mirror/wheels/uploads")
        shutil.rmtree(uploads)
        wait_for_problems(self._machines, 1)

    def migrate(self) -> None:
        """Rename a column of an empty table. The old code cannot run with that, so the deploy needs a hold."""
        self._project.replace(MODELS, "name0", "name00")
        self._project.manage("makemigrations", answers="y\n")
        with self._visiting(MIGRATION):
            output = self.run("with a hold", "--noinput")
        assert "while requests wait" in output

    def restore(self) -> None:
        moment = datetime.now(UTC).isoformat(" ", "seconds")
        arguments = ("restore", moment, *_CONSENT)
        with self._visiting(RESTORE):
            time.sleep(3)  # until the backup has that second
            self.run("restore", *arguments)

    def lose_replica(self, turns: int) -> None:
        lost = primary(self._machines) % 3 + 1
        self._machines.cut_power(lost)
        wait_until(lambda: f"Turn web{lost} on" in self._project.deploy("status", code=1), "the machine is missed")
        for _ in range(turns):
            assert f"Turn web{lost} on" in self.run("status with a dead machine", "status", code=1)

    @contextmanager
    def _visiting(self, name: str) -> Iterator[None]:
        """Write through each machine during the block, and read through one. Add the longest wait of each kind."""
        stop = threading.Event()
        with ThreadPoolExecutor(4) as threads:
            writers = [threads.submit(_visit, self._machines, number, "a", stop) for number in (1, 2, 3)]
            reader = threads.submit(_visit, self._machines, 2, None, stop)
            try:
                yield
            finally:
                stop.set()
        self._figures.add(f"{name}: writes wait, s", self._size, max(writer.result() for writer in writers))
        self._figures.add(f"{name}: pages wait, s", self._size, reader.result())


def _visit(machines: Machines, number: int, text: str | None, stop: threading.Event) -> float:
    """Return the longest time from a request to a response with the status 200. A failed request is sent again."""
    longest = 0.0
    while not stop.wait(_VISIT_INTERVAL):
        began = time.monotonic()
        while (status := request(machines, number, text=text)[0]) != 200 and not stop.wait(_VISIT_INTERVAL):
            print(f"Machine {number} has answered with the status {status}.")
        longest = max(longest, time.monotonic() - began)
    return longest
