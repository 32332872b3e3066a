"""Adds the command for the owner's computer to a fix, on a machine of litefs_deploy."""

from __future__ import annotations

import os
import re

# Pairs of a pattern in a fix's text and the matching arguments of litefs_deploy. The first match wins.
_WAYS = (
    (r"^Start .* If that data is lost", "--restart NODE, or for lost data: --recover"),
    (r"^A majority of nodes", "--restart NODE, or if the machines are lost for good: --recover"),
    (r"--bootstrap|--accept-data-loss", "--recover"),
    (r"Keep the data of", "--resync {node}"),
    (r"in the environment of litefs_run|the same value on all|each node that you change|changed the settings", ""),
    (r"manage\.py migrate|litefs_run with --migrate|Upgrade litefs-django|litefs_members --add", ""),
    (r"manage\.py (litefs_\w+(?: --[\w-]+)*)", "{option}--manage {0}"),
    (r"running on the other nodes", "--restart NODE"),
    (r"[Rr]estart (litefs_run|it)|litefs_run (is running|runs)", "--restart {node}"),
    (r"(?<!kernel's )\blogs?\b", "{option}--logs"),
    (r"Stop (all|the foreign)", "--stop NODE"),
)


def with_deploy_command(fix: str, node: str = "") -> str:
    if "LITEFS_DEPLOYED" not in os.environ or "litefs_deploy" in fix:
        return fix
    for pattern, arguments in _WAYS:
        if found := re.search(pattern, fix):
            option = f"--node {node} " if node else "--node NODE " * ("each node" in fix)
            command = f"manage.py litefs_deploy {arguments.format(*found.groups(), node=node or 'NODE', option=option)}"
            return f"{fix} On your computer: {command.rstrip()}"
    return fix
