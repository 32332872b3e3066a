"""Takes care of the files that the site has written into its releases (on_machine/site_files/DESIGN.md).

The owner gets a list of the files that the site no longer sees.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from django.template.defaultfilters import pluralize

from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine

_EXAMPLES = 3  # file names in a message
_KINDS = {
    "release": f"moved to {layout.STATE}/rescued when that release is removed",
    "rescued": "rescued from a removed release",
    "kept": 'no longer in "DIRECTORIES"',
    "conflict": "a different file has the same name",
}


class Survey:
    """The output of `clean` in machine.sh: problems, and the JSON of `survey` in site_files/__main__.py."""

    def __init__(self, output: str) -> None:
        lines = [line.partition("=") for line in output.split("\n")]
        found: dict[str, Any] = next((json.loads(value) for name, _, value in lines if name == "survey"), {})
        self.problems = [value for name, _, value in lines if name == "problem"]
        self.groups: Sequence[Mapping[str, Any]] = found.get("groups", ())


def clean(cluster: Cluster, console: Console) -> None:
    """Remove unused releases, but keep the files that the site has written."""
    surveys = cluster.each(lambda machine: Survey(machine.change_files("clean")), may_die=True)
    for machine, survey in surveys.items():
        for problem in survey.problems:
            console.note(f"Warning: on {machine.name}: {problem}")
    if any(survey.groups for survey in surveys.values()):
        console.note("\n".join(_describe(cluster, surveys)))


def _describe(cluster: Cluster, surveys: Mapping[Machine, Survey]) -> Iterator[str]:
    yield "Warning: the site has written files that it no longer sees. They are kept until you remove them:"
    named = cluster.deploy.directories
    wanted = set()
    for machine, survey in surveys.items():
        for group in survey.groups:
            count = group["count"]
            # The site has chosen this name, so its control characters are escaped.
            where = repr(group["where"])[1:-1]
            examples = _examples(group["examples"], count)
            yield f"  {machine.name}: {_files(count)} in {where} ({_KINDS[group['kind']]}): {examples}"
            wanted.update(group["directories"])
    missing = sorted(path for path in wanted.difference(named) if path.isprintable())
    if missing:
        yield "If the site needs them, add this to the machines' settings, and deploy again:"
        yield f'  LITEFS_DEPLOY["DIRECTORIES"] = {json.dumps([*named, *missing], ensure_ascii=False)}'
        if len(cluster.deploy.data_nodes) > 1:
            yield "These directories are not replicated: each machine has only the files that were written on it."


def _files(count: int) -> str:
    return f"{count} file{pluralize(count)}"


def _examples(names: Sequence[str], count: int) -> str:
    listed = ", ".join(map(repr, names))
    return f"{listed}, ..." if count > len(names) else listed
