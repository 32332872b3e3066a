"""The copies of the databases on all machines (../DESIGN.md, "Kept copies")."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from django.template.defaultfilters import filesizeformat

from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.data.moments import format_moment
from litefs_django.deploy.common.kept_copy import DAILY, KeptCopy
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.preflight import require_space


class FoundCopy(NamedTuple):
    copy: KeptCopy
    machines: list[Machine]  # those that have it

    def __str__(self) -> str:
        copy = self.copy
        content = "with shared files" if DIRECTORIES_DATABASE.name in copy.files else "without shared files"
        return f"{format_moment(copy.second)}, {filesizeformat(copy.size)}, {content}, on {names(self.machines)}"


def find_copies(cluster: Cluster) -> dict[str, FoundCopy]:
    """Return the copies by their names, the oldest first."""
    found: dict[str, FoundCopy] = {}
    answers = cluster.each(lambda machine: machine.ask("list_copies"), cluster.data_nodes, may_die=True)
    for machine, lines in answers.items():
        for copy in filter(None, map(KeptCopy.parse, lines.splitlines())):
            found.setdefault(copy.name, FoundCopy(copy, [])).machines.append(machine)
    return dict(sorted(found.items()))


def describe_copies(cluster: Cluster) -> str:
    """Return a table of the copies, and name the machines that are missing from it."""
    found = find_copies(cluster)
    width = max(map(len, found), default=0)
    lines = ["The machines keep these copies:" if found else "The machines keep no copies."]
    lines += [f"  {name:{width}}  {entry}" for name, entry in found.items()]
    if absent := [machine for machine in cluster.absent if not machine.is_witness]:
        lines.append(f"Warning: the copies on {names(absent)} are unreachable.")
    return "\n".join(lines)


def describe_newest_daily(cluster: Cluster) -> str:
    daily = [found for found in find_copies(cluster).values() if found.copy.kind == DAILY]
    return f"The newest daily copy is from {daily[-1]}." if daily else "No machine has a daily copy yet."


def require_copy(cluster: Cluster, name: str) -> FoundCopy:
    found = find_copies(cluster).get(name)
    if found is None:
        raise DeployError(f"No machine has the copy {name}. Nothing was changed.\n{describe_copies(cluster)}")
    return found


def fetch_copy(cluster: Cluster, console: Console, name: str, primary: Machine, temporary: Path) -> None:
    """Give the copy to the primary. Another machine has it too, so that a restore can continue without the primary."""
    found = require_copy(cluster, name)
    receivers = _choose_receivers(cluster, found.machines, primary)
    if not receivers:
        return
    source = found.machines[0]
    require_space(cluster, 2 * found.copy.size, "The copy needs", receivers)  # for the archive, and its files
    archive = temporary / "copy.tar"
    with console.step(f"Sending the copy from {source.name} to {names(receivers)}"):
        with archive.open("wb") as file:
            source.download(file, "send_copy", name)
        cluster.each(lambda machine: machine.change("receive_copy", name, data=archive), receivers)
    archive.unlink()


def _choose_receivers(cluster: Cluster, holders: Sequence[Machine], primary: Machine) -> list[Machine]:
    if primary not in holders:
        return [primary]
    if len(holders) > 1:
        return []
    return [machine for machine in cluster.data_nodes if machine is not primary][:1]
