"""Finds the migrations that a rollback has to unapply (DESIGN.md, "Migrations that stay")."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from litefs_django._litefs.system.json_records import from_json
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Call, Machine
from litefs_django.deploy.rollout.history import History

EDITS_ARE_SKIPPED = "A deploy skips an applied migration even if you edit it, so put a correction into a new one."


@dataclass(frozen=True, kw_only=True)
class WayBack:
    """The result of the task `plan_way_back` in the release `source`, which unapplies the migrations `names`."""

    source: str = ""
    names: Sequence[str] = ()
    obstacles: Sequence[str] = ()
    endangered: Sequence[str] = ()
    warnings: Sequence[str] = ()
    own_code: Sequence[str] = ()  # those of `names` that run the site's own code or SQL
    kept: Sequence[str] = ()  # migrations that stay applied

    def describe_kept(self) -> str:
        return f"Migrations that stay applied: {', '.join(self.kept)}. {EDITS_ARE_SKIPPED}"

    def as_call(self, known: Sequence[str], directory: str) -> Call:
        """Return the call that copies the databases into `directory`, and unapplies the migrations."""
        return Call.of_task(self.source, "unapply", {"known": known, "directory": directory})

    def needing_consent(self, new: Sequence[str]) -> list[str]:
        """Return the migrations that a failed deploy, which has applied the `new` ones, must leave."""
        return [name for name in self.names if name in self.own_code or name not in new]


class Comparison(NamedTuple):
    way: WayBack
    known: list[str]  # the migrations of the target
    may_migrate: bool  # True if a release that has not served may still migrate


def find_sources(cluster: Cluster, history: History, targets: set[str]) -> list[str]:
    """Return the releases whose migrations a rollback may have to unapply."""
    stored = {id for machine in cluster.machines for id in machine.facts.stored} - targets
    return [id for id in dict.fromkeys([*history.others, history.good]) if id in stored]


def compare(
    task: Callable[..., Any], primary: Machine, sources: Sequence[str], currents: Sequence[str], target: str
) -> Comparison:
    """Compare the migrations of the `sources` and the target. `currents` are the machines' current releases."""
    known = task(target, "known_migrations")
    way = find_way_back(task, sources, known, target)
    # A server migrates when it starts, so a current release that does not serve on the primary may still do that.
    starting = set(sources).intersection(currents) - {primary.facts.serving}
    may_migrate = any(set(task(id, "known_migrations")) - set(known) for id in starting)
    return Comparison(way, known, may_migrate)


def find_way_back(task: Callable[..., Any], sources: Sequence[str], known: Sequence[str], target: str) -> WayBack:
    """Return the migrations to unapply. Raise DeployError if a rollback is not possible."""
    ways = [from_json(WayBack, task(id, "plan_way_back", known=known), source=id) for id in sources]
    # One release has to unapply them all.
    longest = max(ways, key=lambda way: len(way.names), default=WayBack())
    obstacles = [obstacle for way in ways for obstacle in way.obstacles]
    for way in ways:
        obstacles += [f"release {longest.source} lacks {name}" for name in way.names if name not in longest.names]
    if longest.endangered:  # only in the release that unapplies: it may have migrations that the others lack
        obstacles.append(
            f"release {longest.source} lacks {', '.join(longest.endangered)}, which an earlier rollback may have left "
            f"applied. Unapplying {', '.join(longest.names)} could damage its data. Deploy a correction, or use "
            "`litefs_deploy restore`"
        )
    if obstacles:
        raise DeployError(f"A rollback to release {target} is not possible: {'; '.join(dict.fromkeys(obstacles))}.")
    kept = {name for way in ways for name in way.kept} - set(longest.names)
    return replace(longest, kept=sorted(kept)) if kept else longest
