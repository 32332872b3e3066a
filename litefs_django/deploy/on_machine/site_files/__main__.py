"""The commands that machine.sh calls. A command prints its result as JSON, if it has one.

site-files.pyz SITE_DIRECTORY STATE_DIRECTORY COMMAND [ARGUMENT]
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from litefs_django.deploy.on_machine.site_files.directories import link, link_shared, receive
from litefs_django.deploy.on_machine.site_files.file_lists import derive_list
from litefs_django.deploy.on_machine.site_files.moving import digest
from litefs_django.deploy.on_machine.site_files.places import InstalledRelease, Places, files_in, store
from litefs_django.deploy.on_machine.site_files.unshared import find_in_release, own_directories

_EXAMPLES = 3  # files that a survey names for each group


def rescue(places: Places, release: InstalledRelease) -> None:
    """Give each file of the site a second place, so that the release can be removed."""
    if release.may_have_run:
        for name, path in release.written():
            store(path, places.rescued / release.path.name, name)


def survey(places: Places, project: Path) -> dict[str, Any]:
    """Describe the files that the current release does not see. `project` is its directory of manage.py."""
    current = places.current
    linked = [path.readlink() for name, path in current.files() if current.is_kept_link(name, path)]
    sources = [
        *(("release", release.written()) for release in places.other_releases()),
        ("rescued", places.rescued_files()),
        ("kept", places.kept_files(skipped=linked)),
        ("conflict", files_in(places.conflicts)),
    ]
    groups = []
    for kind, files in sources:
        unseen = {path: name for name, path in files}
        if unseen:
            groups.append({"kind": kind, **_describe(unseen, current, project)})
    return {"groups": groups}


def _describe(files: dict[Path, str], current: InstalledRelease, project: Path) -> dict[str, Any]:
    """Summarize these files, given their names by path. Suggest the entries of DIRECTORIES that would keep them."""
    where = os.path.commonpath([path.parent for path in files])
    names = [name for name in files.values() if name.startswith("site/")]
    directories = own_directories(current.installed, names)
    return {
        "where": where,
        "count": len(files),
        "examples": [str(path.relative_to(where)) for path in sorted(files)[:_EXAMPLES]],
        "directories": sorted(os.path.relpath(current.path / directory, project) for directory in directories),
    }


def main(site: str, state: str, command: str, argument: str = "") -> None:
    places = Places(Path(site), Path(state))
    commands: dict[str, Callable[[], object]] = {
        "link": lambda: link(places, places.release(argument), places.release(argument).manifest.directories),
        "link_shared": lambda: link_shared(places, places.release(argument)),
        "list": lambda: {name: digest(path) for name, path in places.release(argument).files()},
        "derive_list": lambda: derive_list(places.release(argument)),
        "rescue": lambda: rescue(places, places.release(argument)),
        "survey": lambda: survey(places, Path(argument)),
        "unshared": lambda: [asdict(files) for files in find_in_release(places.current.path, Path.cwd())],
        "receive": lambda: receive(places, Path(argument).resolve()),
    }
    try:
        result = commands[command]()
    except OSError as error:
        if isinstance(error, PermissionError):
            advice = "Give it to the user litefs-site, with write access"
        else:
            advice = "Check the disk"
        sys.exit(f"Cannot handle the site's files: {error}. {advice}, and deploy again.")
    if result is not None:
        sys.stdout.write(f"{json.dumps(result)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
