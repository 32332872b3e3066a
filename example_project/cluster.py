"""Run the message board on three nodes on this machine, with real LiteFS.

python example_project/cluster.py           run until Ctrl-C, with a page that shows and controls the nodes
python example_project/cluster.py --check   test the site through HTTP; exit with 1 if a step fails

With --asgi each node runs uvicorn instead of gunicorn.

If LiteFS cannot run here, one node runs on plain SQLite. At the end all processes, mounts and directories are removed.
"""

import argparse
import ctypes
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import NoReturn

from demonstration.cluster_view import ClusterView
from demonstration.page_server import PageServer
from litefs_django.deploy.local.nodes import stop_all, unmount_all
from litefs_django.deploy.local.stop_signals import delayed_signals, ignore_signals, interrupt_on_signals
from litefs_django.system.processes import exit_reason
from nodes import MANAGE, Node, NodeError, cluster, plain_node
from scenario import Scenario, find_primary

PR_SET_PDEATHSIG = 1  # prctl(2)


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the message board on three nodes, with real LiteFS.")
    parser.add_argument("--check", action="store_true", help="test the site through HTTP, then stop")
    parser.add_argument("--asgi", action="store_true", help="run uvicorn instead of gunicorn")
    options = parser.parse_args()
    check: bool = options.check
    interrupt_on_signals()
    stop_with_tox()

    directory = Path(tempfile.mkdtemp(prefix="litefs-example-"))
    nodes = cluster(directory, is_async=options.asgi, show=False)
    view: ClusterView | None = None
    succeeded = False
    try:
        if not can_run_litefs(nodes[0]):
            if check:
                raise NodeError("\nLiteFS cannot run here (see above), so the check is not possible.")
            nodes = [plain_node(directory, is_async=options.asgi)]
        elif check:
            checked_view = ClusterView(nodes, directory)  # the scenario starts and closes it
        else:
            view = ClusterView(nodes, directory)
            open_page(view)
            shorten_waits(nodes)
        with delayed_signals():
            for node in nodes:
                node.start()
        for node in nodes:
            node.wait_until_it_answers()
        if check:
            succeeded = Scenario(nodes, checked_view).run()
        else:
            introduce(nodes, view)
            serve(nodes)
    except NodeError as error:
        print(error)
    except KeyboardInterrupt:
        print("\nStopping.", flush=True)
        succeeded = not check
    finally:
        ignore_signals()
        try:
            if view:
                view.close()
        finally:
            is_clean = clean_up(nodes, directory)
    print_result(nodes, check=check, succeeded=succeeded)
    return 0 if succeeded and is_clean else 1


def stop_with_tox() -> None:
    """Stop this program if tox is killed: tox forwards Ctrl-C, but not SIGTERM."""
    if sys.platform == "linux" and "TOX_ENV_NAME" in os.environ:
        tox = os.getppid()
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGHUP), 0, 0, 0)
        if os.getppid() != tox:  # tox exited before the call of prctl
            os.kill(os.getpid(), signal.SIGHUP)


def can_run_litefs(node: Node) -> bool:
    """Build LiteFS if it is missing. If it cannot run here, print the reason and the fix."""
    if subprocess.run([*MANAGE, "litefs_install"], env=node.environment).returncode != 0:
        return False
    try:
        node.manage("check", "--deploy", "--tag=litefs")
    except NodeError as error:
        print(error)
        return False
    return True


def shorten_waits(nodes: list[Node]) -> None:
    """Let the page show soon that a node without a primary refuses writes, and pages outside of READS."""
    for node in nodes:
        node.environment["LITEFS_FORWARDING_TIMEOUT"] = "10"


def open_page(view: ClusterView) -> None:
    """Serve the page of the demonstration, and print its address."""
    server = PageServer(view)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"\nOpen {server.url}\n\nThe nodes are starting.", flush=True)


def introduce(nodes: list[Node], view: ClusterView | None) -> None:
    """Start the demonstration, if there is a cluster, and print what to try."""
    if view is None:
        print(plain_welcome(nodes[0]), flush=True)
        return
    password = secrets.token_hex(4)
    create_superuser(nodes, password)
    view.start()
    print(welcome(nodes, password), flush=True)


def serve(nodes: list[Node]) -> NoReturn:
    """Run until Ctrl-C. Raises NodeError if a node exits without being killed."""
    while True:
        for node in nodes:
            code = node.take_exit_code()
            if code == -signal.SIGKILL:
                print(f"{node.name} was killed.", flush=True)
            elif code is not None:
                raise NodeError(f"{node.name} has exited ({exit_reason(code)}). Stopping the other nodes.")
        time.sleep(0.2)


def clean_up(nodes: list[Node], directory: Path) -> bool:
    """Stop all nodes, and remove their files. Return True if every node stopped cleanly."""
    problems = [*stop_all(nodes), *(f"{mount} was still mounted." for mount in unmount_all(directory))]
    for problem in problems:
        print(problem)
    shutil.rmtree(directory)
    return not problems


def print_result(nodes: list[Node], *, check: bool, succeeded: bool) -> None:
    """Print the output of the nodes after a failure. After Ctrl-C, explain tox's last line."""
    if not succeeded:
        for node in nodes:
            print("".join(f"{node.name} | {line}" for line in node.output), end="")
    elif not check and "TOX_ENV_NAME" in os.environ:
        print("Stopped. tox always reports 'evaluation failed' after Ctrl-C. You can ignore it.")


def create_superuser(nodes: list[Node], password: str) -> None:
    """Create the user admin. Try again if the primary changes at this moment, as it may on a busy machine."""
    superuser = {"USERNAME": "admin", "EMAIL": "admin@example.com", "PASSWORD": password}
    environment = {f"DJANGO_SUPERUSER_{key}": value for key, value in superuser.items()}
    for is_last in (False, False, True):
        try:
            find_primary(nodes).manage("createsuperuser", "--noinput", **environment)
        except NodeError:
            if is_last:
                raise
        else:
            return


def welcome(nodes: list[Node], password: str) -> str:
    addresses = "\n".join(f"  {node.name}  {node.url}/" for node in nodes)
    return f"""
The nodes are ready. Kill the primary on the page, and watch another node take over.

The message board runs on each node:

{addresses}

Sign up on one node and post a message. Then open another node: it shows the message, and you are logged in. Each node
has Django's admin at /admin/ (user admin, password {password}).

To stop all nodes and remove their files, press Ctrl-C or run: kill {os.getpid()}
"""


def plain_welcome(site: Node) -> str:
    return f"""
LiteFS cannot run here (see above). The site runs on one node with plain SQLite:

  {site.url}/

To stop it and remove its database, press Ctrl-C or run: kill {os.getpid()}
"""


if __name__ == "__main__":
    sys.exit(main())
