"""The commands that machine.sh calls. A command prints its result as JSON, if it has one.

site-files.pyz SITE_DIRECTORY STATE_DIRECTORY COMMAND [RELEASE OR PATH [PROJECT]]
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from litefs_django.deploy.on_machine.site_files.directories import link, link_shared, receive, take_over
from litefs_django.deploy.on_machine.site_files.moving import walk
from litefs_django.deploy.on_machine.site_files.places import InstalledRelease, Places, store
from litefs_django.deploy.on_machine.site_files.unshared import find_in_release


def rescue(places: Places, release: InstalledRelease) -> None:
    """Give each file of the site a second place, so that the release can be removed."""
    for name, path in release.written():
        store(path, places.rescued / release.path.name, name)


def written(places: Places, release: InstalledRelease, project: str) -> list[str]:
    """Return the written files that `release` would not see, relative to its directory of manage.py, `project`."""
    names = {name for name, _ in places.current.written("site")}
    names.update(name for _, name, _ in places.left_behind(release))
    listed = [Path("site", directory) for directory in release.manifest.listed]
    unseen = (name for name in names if not any(map(Path(name).is_relative_to, listed)))
    return sorted(os.path.relpath(release.path / name, project) for name in unseen)


def warn(places: Places) -> None:
    """Print a line for `clean` in machine.sh about each place with files that the site does not see."""
    listed = [places.kept / directory for directory in places.current.manifest.listed]
    reasons = {
        places.rescued: "The site has written it into a release that is removed",
        places.conflicts: "A different file has its name",
        places.kept: "Its directory is no longer listed",
    }
    for directory, reason in reasons.items():
        if path := next(walk(directory, listed), None):
            problem = f"{directory} has files that the site does not see, such as {str(path.relative_to(directory))!r}."
            sys.stdout.write(f"problem={problem} {reason}. They stay until you remove them.\n")


def main(site: str, state: str, command: str, argument: str = "", project: str = "") -> None:
    places = Places(Path(site), Path(state))
    commands: dict[str, Callable[[], object]] = {
        "link": lambda: link(places, places.release(argument), places.release(argument).manifest.directories),
        "link_shared": lambda: link_shared(places, places.release(argument)),
        "receive": lambda: receive(places, Path(argument).resolve()),
        "rescue": lambda: rescue(places, places.release(argument)),
        "take_over": lambda: take_over(places, places.release(argument)),
        "unshared": lambda: [asdict(files) for files in find_in_release(places.current.path)],
        "warn": lambda: warn(places),
        "written": lambda: written(places, places.release(argument), project),
    }
    try:
        result = commands[command]()
    except OSError as error:
        if isinstance(error, PermissionError):
            advice = "Give it to the site's user, with write access"
        else:
            advice = "Check the disk"
        sys.exit(f"Cannot handle the site's files: {error}. {advice}, and deploy again.")
    if result is not None:
        sys.stdout.write(f"{json.dumps(result)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
