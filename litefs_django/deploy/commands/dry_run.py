"""The plans that --dry-run prints. Each `plan_` function yields the lines of one.

A dry run takes no lock, and without one a machine refuses each change.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from zoneinfo import ZoneInfo

from litefs_django.data.moments import format_moment, parse_moment
from litefs_django.deploy import layout
from litefs_django.deploy.commands.restoring import Restore
from litefs_django.deploy.common.kept_copy import NO_BACKUP, is_copy_name
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.kept_copies import require_copy
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.rollout import holding, rollback, switching, trying, upgrading
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.installing import fetch_stored, find_stored, read_stored
from litefs_django.deploy.rollout.old_secrets import IN_THE_DATA, OldSecrets
from litefs_django.system.json_records import from_json

_NO_WAIT = "Requests: continue during the switch."


@dataclass(frozen=True, kw_only=True)
class _State:
    """The result of the task `read_state`, in on_machine/tasks.py."""

    applied: dict[str, list[list[str]]]  # the app and the name of each migration, by alias
    time_zone: str
    has_backup: bool


def print_plan(cluster: Cluster, console: Console, lines: Iterable[str]) -> None:
    if unfinished := cluster.unfinished:
        console.note(f"Warning: {unfinished.message} {unfinished.hint}")
    if any(machine.is_locked_by_other for machine in cluster.machines):
        console.note("Warning: another deploy is running, so the plan may change.")
    console.note("\n  ".join(["Plan:", *lines]))
    console.note("Nothing was changed.")


def plan_deploy(
    cluster: Cluster, release: Release, lease_ttl: str, loader: Loader, *, keeps_serving: bool, has_new_variables: bool
) -> Iterator[str]:
    """Yield the plan of a later deploy. `loader` has the copy of the release."""
    yield _describe_switch(release, History(cluster).deployed)
    stops_all = upgrading.must_stop_all(cluster)
    try:
        state = _read_state(cluster.primary) if cluster.primary else None
    except Unreachable:
        raise
    except DeployError:  # this deploy may repair a release that does not load
        state = None
    if state is None:
        yield "Migrations and requests: unknown, because no primary can report the applied migrations."
    else:
        result = loader.find_pending(applied=state.applied)
        pending = from_json(trying.Rehearsal, result)
        yield f"Migrations: {', '.join(pending.names) or 'none'}."
        if stops_all:
            yield "The deploy first tries the release on a copy of the database, while the site serves."
        elif pending.names:
            yield from _describe_migrating(cluster, pending, keeps_serving=keeps_serving)
        else:
            yield _NO_WAIT
        if result["has_later_migrations"]:
            yield "Warning: the database has migrations that this release lacks, so the deploy may ask or refuse."
    if stops_all:
        yield f"Warning: {upgrading.describe_stop(cluster)}"
    else:
        yield from _describe_restarts(
            cluster, release, lease_ttl, cluster.machines, has_new_variables=has_new_variables
        )
    yield "Only the deploy shows whether the release installs and starts on the machines."


def _describe_switch(release: Release, deployed: str) -> str:
    if release.id == deployed:
        return f"Release: {release.id}, as now."
    return f"Release: {release.id}, in place of {deployed}."


def _describe_migrating(cluster: Cluster, pending: trying.Rehearsal, *, keeps_serving: bool) -> Iterator[str]:
    # Nothing is measured yet, so the lock counts as short.
    if pending.needs_hold(keeps_serving=keeps_serving):
        yield _describe_hold(cluster)
    elif keeps_serving:
        yield "Requests: continue, but writes wait while a migration locks the database."
    else:
        yield f"Requests: continue, unless the rehearsal finds a lock of {trying.SHORT_LOCK:g} s or more."
    yield "The deploy first tries the migrations on a copy. Only that shows whether they work, and how long they take."
    if pending.obstacles:
        yield f"Warning: a rollback will not be possible: {'; '.join(pending.obstacles)}."


def plan_rollback(cluster: Cluster, directory: Path) -> Iterator[str]:
    history = History(cluster)
    primary = cluster.primary
    target = rollback.choose_links(cluster, history).target
    release, _ = fetch_stored(cluster, target, directory, cluster.deploy.machines)
    yield _describe_switch(release, history.deployed)
    yield from OldSecrets.find(cluster, history.deployed, target).describe()
    sources = rollback.find_sources(cluster, history, {target, release.id})
    if primary is None or not {target, *sources} <= set(primary.facts.releases):
        yield "Migrations and requests: unknown until the rollback has a primary with both releases."
    else:
        currents = [machine.facts.current for machine in cluster.data_nodes]
        way, _, may_migrate = rollback.compare(primary.ask_task, primary, sources, currents, target)
        yield f"Migrations to unapply: {', '.join(way.names) or 'none'}."
        if way.kept:
            yield way.describe_kept()
        if way.names:
            yield "Data in the tables and columns that they added will remain only in a copy of the databases."
        yield _describe_hold(cluster) if way.names or may_migrate else _NO_WAIT
        yield from (f"Warning: {warning}" for warning in way.warnings)
    yield from _describe_restarts(cluster, release, _lease_ttl(find_stored(cluster, target), target), cluster.machines)


def plan_restore(cluster: Cluster, restore: Restore, directory: Path) -> Iterator[str]:
    def describe_release(id: str, nodes: list[str] | None = None) -> Iterator[str]:
        release, _ = fetch_stored(cluster, id, directory, nodes)
        yield f"Release: {release.id}."
        yield from OldSecrets.find(cluster, restore.current, id).describe()
        yield from _describe_restarts(cluster, release, _lease_ttl(find_stored(cluster, id), id), cluster.running)

    if restore.needs_only_switch:
        yield f"Data: already restored to {restore.last.moment}. Later writes are kept."
        yield _NO_WAIT
        yield from describe_release(restore.last.target, list(cluster.deploy.machines))
        return
    yield f"Data: as of {_describe_moment(cluster, restore)}. {restore.primary.name} keeps a copy of the present data."
    yield IN_THE_DATA
    yield _describe_hold(cluster)
    yield from describe_release(restore.current)
    yield "Migrations: the release applies those that the restored data lacks."
    nodes = read_stored(cluster, restore.current).nodes
    if earlier := restore.find_earlier(nodes):
        yield "But if that data fits only the release before, nothing migrates:"
        yield from (f"  {line}" for line in describe_release(earlier, nodes))
    yield "A dry run reads neither the backup nor a copy. The restore checks the data, and chooses the release."


def _describe_moment(cluster: Cluster, restore: Restore) -> str:
    state = _read_state(restore.primary)
    zone = ZoneInfo(state.time_zone)
    if is_copy_name(restore.moment):
        return format_moment(require_copy(cluster, restore.moment).copy.second, zone)
    moment = parse_moment(restore.moment, "restore", local=zone)
    if not state.has_backup:
        raise DeployError(NO_BACKUP)
    return format_moment(moment.timestamp(), zone)


def _describe_hold(cluster: Cluster) -> str:
    return f"Requests: wait, and get the status 503 after {layout.MAX_WAIT} s. {holding.describe_served(cluster)}"


def _describe_restarts(
    cluster: Cluster, release: Release, lease_ttl: str, up: list[Machine], *, has_new_variables: bool = False
) -> Iterator[str]:
    """Yield which nodes start and restart. `up` are the machines whose nodes will run."""
    stopped = [machine for machine in up if machine not in cluster.running]
    if stopped:
        yield f"Node starts: {names(stopped)}."
    if cluster.primary is None:
        yield "Node restarts: unknown until there is a primary."
        return
    changed = cluster.running if has_new_variables else switching.needing_restart(cluster.running, release)
    yield f"Node restarts: {_order_restarts(cluster, changed, lease_ttl, up) if changed else 'none.'}"


def _order_restarts(cluster: Cluster, changed: list[Machine], lease_ttl: str, up: list[Machine]) -> str:
    """Predict the choice of `Switch._restart_changed`, in rollout/switching.py."""
    # That uses the fact `other_lease`, which machine.sh knows only after the switch. So compare the same files here.
    # As there, a release without the file proves no change.
    running_ttls = {_lease_ttl(machine, machine.facts.started) for machine in changed}
    if lease_ttl and any(ttl and ttl != lease_ttl for ttl in running_ttls):
        return f"{names(changed)}, all at once, because LEASE_TTL changes. Requests wait meanwhile."
    if all(switching.can_restart(cluster, up, machine) for machine in changed):
        pause = " Requests pause when the primary restarts." if cluster.primary in changed else ""
        return f"{names(changed)}, one by one.{pause}"
    return "postponed, because the cluster would lose its majority."


def _lease_ttl(machine: Machine, release: str) -> str:
    return machine.ask("content", f"{machine.layout.RELEASES}/{release}/lease_ttl")


def _read_state(primary: Machine) -> _State:
    return from_json(_State, primary.ask_task(primary.facts.current, "read_state"))
