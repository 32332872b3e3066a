"""The procedures of a deploy, on machines that are locked and checked. steps.py has their steps."""

from dataclasses import replace

from litefs_django.deploy.rollout import rebuilding, upgrading
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.history import is_any_pinned
from litefs_django.deploy.rollout.steps import Rollout
from litefs_django.deploy.rollout.trying import Trial


def deploy(rollout: Rollout) -> None:
    """Install the release, follow the procedure that fits the machines, and check the result."""
    cluster = rollout.cluster
    rollout.check_data_is_settled()
    rollout.install()
    must_stop_all = upgrading.must_stop_all(cluster)
    upgrading.stop_left_behind(cluster, rollout.console, rollout.release)

    if not rollout.deployed:
        if must_stop_all:  # an older version has begun this deploy
            upgrading.stop_all(cluster, rollout.console, rollout.release)
        _start_new_cluster(rollout)
        # A new cluster restores the backup when it starts, so only now can the two cases be told apart.
        has_tables = rollout.has_tables()
        if has_tables and rollout.is_from_backup():
            _rebuild(rollout)
        else:
            _deploy_first(rollout, has_tables=has_tables)
    elif must_stop_all:
        _upgrade(rollout)
    elif cluster.primary is None:
        _repair(rollout)
    else:
        _deploy_again(rollout)

    rollout.dns.hand_over()
    if rollout.backup:
        rebuilding.record_key(cluster, rollout.console, rollout.release)
    finish(cluster, rollout.console, rollout.release, rollout.dns)


def _start_new_cluster(rollout: Rollout) -> None:
    """Start the nodes of a site that has never served. Their servers wait for the switch."""
    rollout.try_release()
    rollout.prepare_services()
    rollout.start_nodes()


def _deploy_first(rollout: Rollout, *, has_tables: bool) -> None:
    """Serve a new site: empty, with this computer's data, or with the tables of an earlier attempt."""
    data = rollout.data
    if has_tables:
        rollout.console.note("The site starts with the data that the machines already have.")
    else:
        rollout.check_empty_start()
    with rollout.restoring_emptiness(was_empty=not has_tables):
        rollout.copy(data)
        rollout.create_cache_table()
        moves_uploads = (has_tables or data is not None) and rollout.has_uploads_to_move()
        rollout.rehearse_first(moves_uploads=moves_uploads)
    rollout.switch_first(moves_uploads=moves_uploads)
    rollout.check_first_data(data)


def _rebuild(rollout: Rollout) -> None:
    """Serve the backup that new machines have restored."""
    console = rollout.console
    data = rollout.data
    console.note(f"The site starts with the data of the backup in {rollout.backup}.")
    rebuilding.check_restored(
        rollout.cluster, console, rollout.release, replaces_secrets=rollout.choices.replace_secrets
    )
    if data is not None and data.uploads is not None:
        console.note(f"Skipped {data.uploads}: the backup has the site's uploads.")
        data = replace(data, uploads=None)
    rollout.copy(data)
    rollout.create_cache_table()
    moves_uploads = rollout.has_uploads_to_move()
    rollout.rehearse_first(moves_uploads=moves_uploads)
    rollout.switch_first(moves_uploads=moves_uploads)
    rollout.check_first_data(data)


def _upgrade(rollout: Rollout) -> None:
    """Replace nodes that cannot run beside this version (DESIGN.md, "An upgrade with all nodes stopped")."""
    running = rollout.cluster.running
    is_rehearsed = rollout.rehearse_on_export()
    rollout.prepare_services()
    migrated = rollout.stop_nodes_and_try()
    rollout.restart_site(is_upgrade=True)
    rollout.create_cache_table()
    trial = Trial(needs_rehearsal=not is_rehearsed, migrated=migrated)
    rollout.rehearse_and_switch(running, trial, moves_uploads=rollout.must_move_uploads())


def _repair(rollout: Rollout) -> None:
    """Deploy to a site without a primary. The steps that need its data wait until the nodes have elected one."""
    running = rollout.cluster.running
    trial = rollout.try_release()
    rollout.prepare_services()
    rollout.restart_site(is_upgrade=False)
    rollout.create_cache_table()
    rollout.rehearse_and_switch(running, trial, moves_uploads=rollout.must_move_uploads())


def _deploy_again(rollout: Rollout) -> None:
    """Replace the release of a site that runs."""
    running = rollout.cluster.running
    rollout.create_cache_table()  # the trial's page may use it
    moves_uploads = rollout.must_move_uploads()
    trial = rollout.try_release(moves_uploads=moves_uploads)
    rollout.prepare_services()
    # An interrupted repair has left a primary, but may not have checked its data.
    rollout.check_data_beside_witness()
    if is_any_pinned(rollout.cluster):
        rollout.check_tables()
    rollout.rehearse_and_switch(running, trial, moves_uploads=moves_uploads)
