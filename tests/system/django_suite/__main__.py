"""Django's own test suite on a real LiteFS primary: `python -m tests.system.django_suite [--stock] [LABEL ...]`.

The tests come from the sdist of the installed Django. Those that may use a database run with this ENGINE. The classes
with a failure then run with Django's ENGINE on the same mount; with `--stock`, all tests do. The exit status is 1 if a
test fails only with this ENGINE.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import django

from tests.support.cluster import Cluster
from tests.support.machine import built_once, fuse_problem
from tests.support.node import Node
from tests.support.supervisor import Supervisor

OURS = "litefs_django.db.backends.sqlite3"
STOCK = "django.db.backends.sqlite3"

# As unittest prints them; the name of a class stands for its setUpClass.
_FAILED = re.compile(r"^(?:FAIL|ERROR|UNEXPECTED SUCCESS): \w+ \(([\w.]+)\)")
_RAN = re.compile(r"^Ran (\d+) tests? in ")
_OUTCOME = re.compile(r"^(?:OK|FAILED)(?: \((.*)\))?$")
_SKIPPED = re.compile(r"\bskipped=(\d+)")


@dataclass(frozen=True)
class Outcome:
    """What one run of the suite gave."""

    ran: int
    skipped: int
    failed: frozenset[str]

    def __str__(self) -> str:
        return f"{self.ran} run, {len(self.failed)} failed, {self.skipped} skipped"


def main(arguments: list[str]) -> int:
    """The exit status."""
    parser = argparse.ArgumentParser(description=__doc__, usage="%(prog)s [--stock] [LABEL ...]")
    parser.add_argument("--stock", action="store_true", help="run all of it through Django's sqlite3 ENGINE, too")
    parser.add_argument("labels", nargs="*", metavar="LABEL", help="as for Django's runtests.py")
    options = parser.parse_args(arguments)
    if problem := fuse_problem():
        print(problem)
        return 1
    with tempfile.TemporaryDirectory(prefix="litefs-django-suite-") as directory:
        suite = _unpacked_suite(Path(directory))
        with Cluster(Path(directory), 1, bare=True) as cluster, Supervisor(cluster.primary):
            ours = _run(suite, cluster.primary, OURS, options.labels)
            if options.stock:
                stock = _run(suite, cluster.primary, STOCK, options.labels)
                only_ours = ours.failed - stock.failed
            else:
                only_ours = _passing_with_stock(suite, cluster.primary, ours.failed)
    print(f"\nDjango {django.get_version()} with {OURS}: {ours}")
    if options.stock:
        print(f"The same with {STOCK} on the same mount: {stock}")
    for name in sorted(ours.failed - only_ours):
        print(f"  fails with both: {name}")
    for name in sorted(only_ours):
        print(f"  fails with {OURS} alone: {name}")
    return 1 if only_ours else 0


def _passing_with_stock(suite: Path, node: Node, failed: frozenset[str]) -> frozenset[str]:
    """Return those of these tests that do not fail with Django's ENGINE.

    Some tests fail only after others. So a test that passes within its class runs again within its whole package.
    """
    for label_of in (_class_of, _package_of):
        if failed:
            failed -= _run(suite, node, STOCK, sorted(set(map(label_of, failed)))).failed
    return failed


def _class_of(name: str) -> str:
    parent, _, last = name.rpartition(".")
    return parent if last.startswith("test") else name


def _package_of(name: str) -> str:
    return name.partition(".")[0]


def _unpacked_suite(directory: Path) -> Path:
    """The directory of runtests.py, from the sdist, which is downloaded once."""
    version = django.get_version()
    with tarfile.open(built_once(f"django-{version}.tar.gz", lambda target: _download(version, target))) as sdist:
        sdist.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none
        sdist.extractall(directory)
    return next(directory.glob("*/tests/runtests.py")).parent


def _download(version: str, target: Path) -> None:
    with tempfile.TemporaryDirectory(dir=target.parent) as directory:
        pip = [sys.executable, "-m", "pip", "download", "--no-deps", "--no-binary", "django", "--dest", directory]
        subprocess.run([*pip, f"django=={version}"], check=True)
        (sdist,) = Path(directory).iterdir()
        shutil.move(sdist, target)


def _run(suite: Path, node: Node, engine: str, labels: Iterable[str]) -> Outcome:
    """Runs the suite, passing its output through. Raises SystemExit when it does not come to its end."""
    runtests = [
        sys.executable,
        "runtests.py",
        "--settings=tests.system.django_suite.settings",
        "--parallel=1",
        "--noinput",
    ]
    with subprocess.Popen(
        [*runtests, *labels],
        cwd=suite,
        env=node.variables(ENGINE=engine),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        # What is read is passed on at once: all dots are one line.
        bufsize=0,
    ) as process:
        assert process.stdout is not None
        output = bytearray()
        try:
            while chunk := process.stdout.read(1 << 16):
                sys.stdout.buffer.write(chunk)
                sys.stdout.buffer.flush()
                output += chunk
        except BaseException:
            # After Ctrl-C subprocess would leave it running, on a mount that is gone.
            process.kill()
            raise
    ran, skipped, failed = -1, 0, set()
    for line in output.decode(errors="replace").splitlines():
        if match := _FAILED.match(line):
            failed.add(match[1])
        elif match := _RAN.match(line):
            ran = int(match[1])
        elif ran >= 0 and (match := _OUTCOME.match(line)):
            skipped = int(found[1]) if (found := _SKIPPED.search(match[1] or "")) else 0
    if ran < 0 or bool(failed) != bool(process.returncode):
        raise SystemExit(f"Django's runtests.py with {engine} broke off with status {process.returncode}.")
    return Outcome(ran, skipped, frozenset(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
