"""Keeps a copy of the machines' generated SECRET_KEY in the environment file. No backup has that key."""

import os
import stat
from pathlib import Path

from litefs_django.deploy.commands.clearance import CheckedRelease
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.environment_file import append_lines, keep_out_of_git, readable_variables
from litefs_django.system.paths import exists

_COMMENT = "# litefs_deploy has generated this key for {}. Sessions, signed links and encrypted data need it."


def check_own_key(deployment: Deployment) -> None:
    """Raise DeployError if the environment file is a copy that still has the key of another deployment."""
    path = deployment.environment_path
    text = path.read_text("utf-8", "replace") if os.path.isfile(path) else ""
    key = readable_variables(path).get("SECRET_KEY")
    for other in deployment.file.others():
        if f"{_COMMENT.format(other.name)}\nSECRET_KEY={key}" in text:
            raise DeployError(
                f"{path} has the SECRET_KEY of {other.name}, so each site would accept the other's signed links and "
                "cookies. Remove that line. If both sites need the same key, remove only the comment above it."
            )


def needs_copy(deployment: Deployment, checked: CheckedRelease, *, replaces_secrets: bool) -> bool:
    """Return True if the site uses the generated key, and this deploy adds it to the environment file."""
    site = checked.builder.site
    # Unless the site has that variable, the loader has a stand-in for the generated key.
    if "SECRET_KEY" in site.environment or checked.secret_key != checked.loader.variables["SECRET_KEY"]:
        return False
    if deployment.cluster.newest is None and "backup" in site.extras:
        # In a rebuild, the file must get the key of the lost machines, unless the owner has given that up.
        return deployment.is_new_site or replaces_secrets
    # A new file with only the key would take the other variables away from the machines.
    return exists(deployment.environment_path) or not site.environment


def save_copy(deployment: Deployment, key: str) -> bool:
    """Add the key to the environment file. If that is not possible, print a warning, and return False."""
    path = Path(os.path.realpath(deployment.environment_path))  # git may track the target of an ignored link
    console = deployment.console
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        keep_out_of_git(path, deployment.project, console.note)
        if exists(path) and path.stat().st_mode & stat.S_IRWXO:
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXO)
        append_lines(path, f"{_COMMENT.format(deployment.file.name)}\nSECRET_KEY={key}", mode=0o600)
    except (OSError, DeployError) as error:
        command = console.command("secret-key")
        console.note(f"Warning: only the machines have the site's SECRET_KEY. Keep the output of `{command}`. {error}")
        return False
    console.note(f"Wrote {path}. Keep a copy of that file, because no backup has the key.")
    return True
