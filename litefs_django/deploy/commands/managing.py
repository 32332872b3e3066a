"""`litefs_deploy manage`: runs a management command on a machine, with the user's terminal. It takes no lock."""

import subprocess
import sys
from collections.abc import Sequence

from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.preflight import connect_to_deployed, find_deployed


def manage(cluster: Cluster, arguments: Sequence[str], node: str | None = None) -> int:
    """Run a management command on `node`, or on the primary; without one, on another node. Return its exit code."""
    machines = connect_to_deployed(cluster)
    if node is not None:
        machine = find_deployed(cluster, machines, node)
    else:
        cluster.read_status()
        machine = cluster.primary or next((other for other in machines if other in cluster.running), machines[0])
        if machine is not cluster.primary:
            sys.stderr.write(f"No primary answers, so the command runs on {machine.name}.\n")
    if arguments[:1] == ["dbshell"]:
        machine.ask("install_packages", "sqlite3")
    if sys.stdin.isatty() and sys.stdout.isatty():
        return subprocess.call(machine.command(*machine.manage_command, *arguments, options=("-t", "-oLogLevel=ERROR")))
    return machine.run(*machine.manage_command, *arguments, output=sys.stdout.buffer)
