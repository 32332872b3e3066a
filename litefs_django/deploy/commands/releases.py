"""`litefs_deploy releases`: the latest deploys, and the other operations that have switched. It takes no lock."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from litefs_django.data.moments import format_moment
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.intent import DEPLOY, Entry, Outcome
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.preflight import connect_to_deployed
from litefs_django.deploy.machines.verdict import describe_commit
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.installing import read_stored

_HEADER = ("Date", "Command", "Release", "Outcome", "Commit")


def list_releases(deployment: Deployment, /, **options: object) -> None:
    """Print a line for each operation, the newest first."""
    cluster = deployment.cluster
    console = deployment.console
    connect_to_deployed(cluster)
    for machine in cluster.absent:
        console.note(f"Warning: {machine} does not answer.")
    history = History(cluster)
    entries = [*_find_unlisted(cluster, history), *history.entries]
    rows = [_as_row(entry) for entry in reversed(entries)]
    running = next((row for row in rows if row[2] == history.deployed and row[3] == Outcome.SERVED), None)
    if running is not None:
        running[3] = "current"
    if cluster.is_locked_by_other and rows and rows[0][3] == Outcome.UNFINISHED:
        rows[0][3] = "in progress"
    widths = [max(map(len, column)) for column in zip(_HEADER, *rows, strict=True)]
    for row in (_HEADER, *rows):
        console.note("  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)).rstrip())


def _find_unlisted(cluster: Cluster, history: History) -> Iterator[Entry]:
    """Yield the releases that have served and have no entry, as after an upgrade. Their manifests describe them."""
    listed = {entry.target for entry in history.entries}
    for id in dict.fromkeys([history.before_good, history.good]):
        if id and id not in listed:
            entry = Entry(action=DEPLOY, target=id, origin=None, began_at=0, outcome=Outcome.SERVED)
            with suppress(DeployError):  # a running deploy may have removed it
                release = read_stored(cluster, id)
                entry = replace(entry, origin=cluster.origin_of(release), began_at=release.packed_at)
            yield entry


def _as_row(entry: Entry) -> list[str]:
    date = format_moment(entry.began_at) if entry.began_at else "unknown"
    commit = describe_commit(entry.origin) if entry.origin else ""
    return [date, entry.action, entry.target, entry.outcome, commit]
