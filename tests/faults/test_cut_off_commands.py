"""A command reports no success for changes that the cluster can still lose, also if it only finds them."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from litefs_django.ipc import supervised
from tests.support.backups import add_names, wait_until_stored
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node

# Runs a command, which waits for a line before its first commit in a function.
PAUSING = """
import django, sys
django.setup()
from django.core.management import execute_from_command_line
from litefs_django.db.backends.sqlite3.writing.confirmation import Confirmation
from traceback import format_stack

def pause(*arguments, prepare=Confirmation.prepare):
    if any(f"in {sys.argv[1]}\\n" in line for line in format_stack()):
        Confirmation.prepare = prepare
        print("paused", flush=True)
        input()
    prepare(*arguments)

Confirmation.prepare = pause
execute_from_command_line(sys.argv[1:])
"""
DOUBT = "on this node may be lost"


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None
    printed = ""
    for line in process.stdout:
        printed += line
        if text in line:
            return
    raise AssertionError(f"The command has ended without {text!r}:\n{printed}")


@contextmanager
def paused_in(function: str, node: Node, command: str, variables: dict[str, str]) -> Iterator[subprocess.Popen[str]]:
    """Run the command as litefs_run does, until it is about to commit in this function."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    environment = variables | {supervised.VARIABLE: "1"}
    with node.popen([sys.executable, "-c", PAUSING, function, command], env=environment, **pipes) as process:
        try:
            read_until(process, "paused")
            yield process
        finally:
            process.kill()


def test_lost_migration_and_restore(start_cluster: MakeCluster, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/store"
    earlier = start_cluster(1, directory=tmp_path / "earlier", election="static", BACKUP=url).primary
    add_names(earlier, "a")
    wait_until_stored(earlier)
    earlier.stop()
    cluster = start_cluster(network=True, tables=False, django={"DATABASE": {"NAME": "site"}})
    old = cluster.primary
    for node in cluster.nodes:
        node.django["INSTALLED_APPS"] = ["litefs_django", "django.contrib.sessions"]

    def with_backup(node: Node) -> dict[str, str]:
        return node.variables(NAME=DATABASE) | {"LITEFS_TEST_LITEFS": json.dumps(node.litefs | {"BACKUP": url})}

    with (
        paused_in("apply_migration", old, "litefs_migrate", old.variables()) as migrate,
        paused_in("_replace", old, "litefs_recover", with_backup(old)) as recover,
    ):
        cluster.network.isolate(cluster.host(old))
        for process in (migrate, recover):
            print(file=process.stdin, flush=True)
        read_until(migrate, "was interrupted")
        read_until(recover, DOUBT)
        for option in ("--check", "--timeout=0"):
            done = old.run_command("litefs_migrate", option)
            assert (done.returncode, DOUBT in done.stdout) == (1, True), done.stdout
        starting = old.variables() | {supervised.VARIABLE: "1"}
        assert old.popen([sys.executable, str(old.manage), "litefs_migrate", "--timeout=0"], env=starting).wait() == 0
        assert [migrate.poll(), recover.poll()] == [None, None]

        new = cluster.wait_primary(cluster.others(old))
        cluster.network.heal()
        assert "Applying sessions.0001_initial" in new.succeed("litefs_migrate")
        assert new.popen([sys.executable, str(new.manage), "litefs_recover"], env=with_backup(new)).wait() == 0
        assert [migrate.wait(60), recover.wait(60)] == [0, 0]
        assert old.position("site") == new.position("site")
        assert old.query("SELECT name FROM t") == [["a"]]
