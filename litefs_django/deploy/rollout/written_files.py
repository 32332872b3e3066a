"""Takes care of the files that a site has written into its releases (on_machine/site_files/DESIGN.md)."""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from django.template.defaultfilters import pluralize

from litefs_django.deploy import read_only
from litefs_django.deploy.console import Console
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.packing.release import Release

_EXAMPLES = 3  # file names for each machine
_MAX_DIRECTORIES = 200  # the advice covers no more


def check_unlisted(cluster: Cluster, console: Console, deployed: Release, release: Release) -> None:
    """Ask before the release hides the files of a directory that is no longer in DIRECTORIES."""
    listed = [*release.directories, *release.shared.values()]
    if hidden := [name for name in deployed.directories if not any(map(Path(name).is_relative_to, listed))]:
        console.insist(
            f'LITEFS_DEPLOY["DIRECTORIES"] no longer has {", ".join(hidden)}, so the site would lack the files there, '
            f"and could not write new ones. The machines keep the files in {cluster.layout.DIRECTORIES}. "
            "To go on, deploy in a terminal, without --noinput.",
            "Deploy nevertheless",
        )


def check_hidden(cluster: Cluster, console: Console, release: Release, project: Path) -> None:
    """Ask before the first read-only release hides the files that the site has written into earlier ones."""
    old = [machine for machine in cluster.machines if machine.facts.is_too_old]
    answers = cluster.each(lambda machine: json.loads(machine.change_files("written_files", release.id)), old)
    if found := {machine.name: names for machine, names in answers.items() if names}:
        console.insist("\n".join(_describe(found, project, cluster.layout.STATE)), "Deploy without these files")


def _describe(found: Mapping[str, Sequence[str]], project: Path, state: Path) -> Iterator[str]:
    yield "The site has written files outside of the listed directories:"
    for machine, names in found.items():
        examples = ", ".join(map(repr, names[:_EXAMPLES]))
        more = ", ..." if len(names) > _EXAMPLES else ""
        yield f"  {machine}: {len(names)} file{pluralize(len(names))}: {examples}{more}"
    yield "The new release does not see them, and is read-only, so such a write will fail."
    # One file stands for each directory and suffix.
    samples = {(Path(name).parent, Path(name).suffix): name for names in found.values() for name in names}
    paths = [Path(project, name).resolve() for name in samples.values()][:_MAX_DIRECTORIES]
    for advice in dict.fromkeys(read_only.advise(path, project.resolve()) for path in paths):
        yield f"  {advice}"
    yield (
        "A deploy moves the files into a directory that you list. The others stay in their release, and then in "
        f"{state}/rescued. To go on without them, deploy in a terminal, without --noinput."
    )


def clean(cluster: Cluster, console: Console) -> None:
    """Remove unused releases, but keep the files that the site has written."""
    for machine, output in cluster.each(lambda machine: machine.change_files("clean"), may_die=True).items():
        for line in output.split("\n"):
            if line.startswith("problem="):
                console.note(f"Warning: on {machine.name}: {line.removeprefix('problem=')}")
