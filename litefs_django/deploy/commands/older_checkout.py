"""Keeps a deploy from taking changes off the site that its checkout lacks (DESIGN.md, "The list of releases")."""

from pathlib import Path

from litefs_django.deploy.common.intent import Origin
from litefs_django.deploy.packing import git
from litefs_django.deploy.packing.git import Commit
from litefs_django.deploy.review.findings import listing
from litefs_django.system.paths import exists

_MAX_CHANGED = 10  # file names; each entry of the intent has them


def as_origin(commit: Commit) -> Origin:
    """Return what the machines record of this checkout."""
    # The deploy itself edits .gitignore, which changes nothing on the site.
    changed = [name for name in commit.changed if Path(name).name != ".gitignore"]
    added = [name for name in commit.added if Path(name).name != ".gitignore"]
    return Origin(
        commit=commit.hash,
        has_changes=bool(commit.changed or commit.added or commit.deleted),
        changed=changed[:_MAX_CHANGED],
        added=added[:_MAX_CHANGED],
    )


def describe_uncommitted(commit: Commit) -> str:
    """Return the line that names the uncommitted changes, or ""."""
    names = [*commit.changed, *commit.added, *commit.deleted]
    return f"The release has uncommitted changes: {listing(names)}." if names else ""


def describe_lack(root: Path, running: Origin) -> str:
    """Return what the checkout in `root` lacks of the running release, or may lack, and the fix. Otherwise, ""."""
    if not running.commit:
        return ""
    runs = f"The site runs commit {running.commit[:7]}"
    if not git.find_commit(root, []).hash:
        return f"{runs}. This directory has no commits of git, so it may lack those changes. Deploy from a clone."
    if not git.contains(root, running.commit) and not git.has_changes_of(root, running.commit):
        if git.is_shallow(root):
            return (
                f"{runs}. This clone is shallow, and its history does not show that commit. Run "
                "`git fetch --unshallow`, or let your CI clone the whole history."
            )
        return (
            f"{runs}, which this checkout lacks. Unless it was rebased or squashed into this branch, a deploy would "
            "take its changes off the site. Pull or merge it."
        )
    # A file that differs from the commit presumably has the change, and later ones.
    differing = git.list_changed(root, running.commit) if running.changed else []
    reverted = [name for name in running.changed if name not in differing]
    reverted += [name for name in running.added if not exists(root / name)]
    if reverted:
        return (
            f"{runs} with uncommitted changes of {listing(reverted)}, which this checkout lacks. A deploy would take "
            "them off the site. Commit them where they were made, and pull."
        )
    return ""
