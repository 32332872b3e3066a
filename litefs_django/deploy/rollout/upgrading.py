"""The steps for nodes that cannot run beside this version (DESIGN.md, "An upgrade with all nodes stopped")."""

from collections.abc import Sequence

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.preflight import require_space
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.holding import holding, wait_for_replication
from litefs_django.deploy.rollout.keeping_copy import note_copy, warn_of_missing_copy
from litefs_django.deploy.rollout.moving_uploads import check_uploads, without_page
from litefs_django.deploy.rollout.trying import Rehearsal, page_arguments, report_rehearsal
from litefs_django.system.json_records import from_json

_COPIES = 2  # the old release's export, and the one that the rehearsal migrates


def too_old(cluster: Cluster) -> list[Machine]:
    return [machine for machine in cluster.machines if machine.facts.is_too_old]


def must_stop_all(cluster: Cluster) -> bool:
    """Return True if the site cannot serve without the nodes that are too old."""
    old = too_old(cluster)
    others = [machine for machine in cluster.running if machine not in old]
    return bool(old) and not (cluster.primary in others and cluster.has_majority(others))


def describe_stop(cluster: Cluster) -> str:
    return (
        f"The litefs_django on {names(too_old(cluster))} is too old to run beside this version, so the deploy stops "
        "all nodes. The site is down for about a minute, plus the time of the migrations. A rollback will not be "
        "possible."
    )


def stop_left_behind(cluster: Cluster, console: Console, release: Release) -> None:
    """Stop the old nodes of a site that serves without them. They have missed its upgrade."""
    old = too_old(cluster)
    if old and not must_stop_all(cluster):
        with console.step(f"Stopping {names(old)}, whose litefs_django is too old"):
            _stop(cluster, old, release)


def rehearse(cluster: Cluster, console: Console, primary: Machine, release: Release, *, has_backup: bool) -> None:
    """Try the migrations and the page while the old release serves. Only that release can open the mount."""
    exported = cluster.layout.EXPORTED
    size = int(primary.ask("size_of_databases"))
    require_space(cluster, _COPIES * size, "The rehearsal needs", [primary])
    with console.step("Trying the release on a copy of the database"):
        try:
            files = primary.task_on_copies(release.id, exported, "database_files")
            positions = cluster.positions(primary)
            existing = [name for name in files if name in positions and positions[name].txid]
            second = int(primary.ask("date", "+%s"))
            primary.change("export_databases", primary.facts.current, *existing)
            has_uploads = release.shares_uploads and check_uploads(cluster, release, exported)
            page = page_arguments(cluster, without_page(release) if has_uploads else release)
            found = primary.task_on_copies(release.id, exported, "rehearse_exported", **page)
        except DeployError as error:
            raise DeployError(f"{error}\n\nThe rehearsal has failed. No node was stopped.") from error
    rehearsal = from_json(Rehearsal, found)
    report_rehearsal(cluster, console, release, rehearsal)
    if rehearsal.deletes_data:
        console.confirm_loss("Apply these migrations, which delete data")
    if rehearsal.names or has_uploads:
        try:
            name = primary.task_on_copies(release.id, exported, "keep_exported", second=second, databases=existing)
        except Unreachable:
            raise
        except DeployError as error:
            warn_of_missing_copy(console, str(error), is_harmless=has_backup or rehearsal.are_additions)
        else:
            note_copy(console, [primary], name)


def stop_all(cluster: Cluster, console: Console, release: Release) -> None:
    """Stop the nodes, also for the time after a reboot. With a primary, they first get all its writes."""
    machines = [machine for machine in cluster.machines if machine.facts.current]
    with console.step("Stopping all nodes"):
        if cluster.primary is None:
            _stop(cluster, machines, release)
            return
        with holding(cluster, console, cluster.running, aliases=[]):
            wait_for_replication(cluster, console)
            _stop(cluster, machines, release)


def _stop(cluster: Cluster, machines: Sequence[Machine], release: Release) -> None:
    def stop(machine: Machine) -> None:
        machine.change_and_read_facts("stop")
        machine.change_files("site_files", "take_over", release.id)

    cluster.each(stop, machines, may_die=True)
    cluster.read_status()


def resume(cluster: Cluster, console: Console, machines: Sequence[Machine]) -> None:
    """Start the old nodes again. Call this only if no new one has opened their data."""
    with console.step("Starting the nodes with their old release again"):
        cluster.each(lambda machine: machine.change("restart"), machines, may_die=True)
        cluster.require_primary()
