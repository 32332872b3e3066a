"""The last lines of `status` and of a deploy: the release, what the site lacks, and its health."""

import re
from collections.abc import Iterator, Sequence

from litefs_django.data.moments import format_moment
from litefs_django.deploy.common.intent import Origin
from litefs_django.deploy.console import Console
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import names
from litefs_django.deploy.packing.release import Release


def describe_release(cluster: Cluster, release: Release) -> str:
    """Return the id with the date and the commit, as far as they are known."""
    if not release.packed_at:
        return f"release {release.id} of an unknown date"
    text = f"release {release.id} of {format_moment(release.packed_at)}"
    origin = cluster.origin_of(release)
    return f"{text} (commit {describe_commit(origin)})" if origin.commit else text


def describe_commit(origin: Origin) -> str:
    changes = " with uncommitted changes" if origin.has_changes else ""
    return f"{origin.commit[:7]}{changes}"


def print_verdict(
    cluster: Cluster, console: Console, release: Release, problems: Sequence[str], exceptions: Sequence[str] = ()
) -> None:
    """Print the lasting warnings, and then the problems. `exceptions` name faults that do not fail the command."""
    for label, warning in find_omissions(cluster, release):
        console.warn_if_new(warning, label)
    for warning in _find_shortcomings(cluster, release):
        console.warn_once(_with_options(console, warning))
    if known := console.repetitions.describe():
        console.note(known)
    if release.missing_workers:
        exceptions = [*exceptions, "the tasks that no worker runs"]
    if problems:
        lines = "".join(f"\n- {text}" for text in dict.fromkeys(problems))
        console.note(f"Not healthy:{_with_options(console, lines)}")
    elif exceptions:
        console.note(f"Healthy, except for {' and '.join(exceptions)}.")
    else:
        console.note("Healthy.")


def find_omissions(cluster: Cluster, release: Release) -> Iterator[tuple[str, str]]:
    """Yield the label and the warning for each protection that the owner has not set up."""
    if release.has_backup is False:
        fix = 'Set LITEFS["BACKUP"], and deploy.'
        yield "no backup", f"The site has no backup, so its data is lost with its machines. {fix}"
    if release.has_alerts is False:
        fix = f"Set LITEFS_ALERT_URLS in {cluster.deploy.env_file}, and deploy."
        yield "no alerts", f"The site sends no alerts, so you may not notice a failure. {fix}"


def _find_shortcomings(cluster: Cluster, release: Release) -> Iterator[str]:
    for command in release.missing_workers:
        yield f'No worker runs the site\'s tasks. Add "{command}" to LITEFS_DEPLOY["WORKERS"], and deploy.'
    if any(machine.facts.is_too_old for machine in cluster.machines):
        return  # `upgrade-os` would refuse, and the status advises a deploy
    if stale := [machine for machine in cluster.machines if machine.facts.needs_reboot]:
        yield f"Security updates wait for a reboot of {names(stale)}. Run `litefs_deploy upgrade-os`."
    if failed := [machine for machine in cluster.machines if machine.facts.has_failed_update]:
        yield f"The last automatic update has failed on {names(failed)}. Run `litefs_deploy upgrade-os`."


def _with_options(console: Console, text: str) -> str:
    """Make each advised command act on this deployment. The machines do not know the options that choose it."""
    command = console.command()
    return re.sub(r"(`|manage\.py )litefs_deploy(?! --(deployment|settings)=)", lambda found: found[1] + command, text)
