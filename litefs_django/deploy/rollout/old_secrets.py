"""Compares an earlier release with the site's present secrets (DESIGN.md, "Secrets")."""

from dataclasses import dataclass
from pathlib import Path

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.deployed_secrets import read_keys
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.rollout.installing import find_stored, read_stored

IN_THE_DATA = (
    "Passwords, sessions, tokens and permissions in the data return to that moment, too. Change or revoke again those "
    "that were changed or revoked since."
)


@dataclass(frozen=True)
class OldSecrets:
    """An earlier `release` gets the site's present variables. But its code may need others, or have its own key."""

    release: str
    lacking: list[str]  # the variables that it was deployed with, and that were removed since
    has_other_key: bool

    @classmethod
    def find(cls, cluster: Cluster, present: str, earlier: str) -> OldSecrets:
        """Compare two stored releases."""
        if present == earlier:
            return cls(earlier, [], has_other_key=False)
        new_keys = _accepted_keys(cluster, present)
        old_keys = _accepted_keys(cluster, earlier)
        has_other_key = bool(new_keys and old_keys) and (old_keys[0] != new_keys[0] or not {*old_keys} <= {*new_keys})
        return cls(earlier, find_lacking(cluster, earlier), has_other_key)

    def describe(self) -> list[str]:
        lines = []
        if self.lacking:
            lines.append(describe_lacking(self.release, self.lacking))
        if self.has_other_key:
            lines.append(
                f"Warning: the settings of release {self.release} have another SECRET_KEY, or other fallbacks. A key "
                "that has leaked is valid again. To keep the present keys, deploy working code with them."
            )
        return lines

    def confirm(self, console: Console, *, has_approval: bool) -> None:
        """Name the changes. Raise DeployError if an earlier key would return without the owner's approval."""
        for line in self.describe():
            console.note(line)
        if self.has_other_key and not has_approval and not console.agrees("Use the earlier key again"):
            raise DeployError("Canceled. To go back with the earlier key, add --replace-secrets.")


def find_lacking(cluster: Cluster, release: str) -> list[str]:
    """Return the variables that a stored release was deployed with, and that the site no longer has."""
    present = {"SECRET_KEY", *cluster.environment.of_release(release)}  # the machines have a generated key
    return [name for name in read_stored(cluster, release).variables if name not in present]


def describe_lacking(release: str, names: list[str]) -> str:
    return (
        f"Warning: release {release} was deployed with variables that the site no longer has: {', '.join(names)}. If "
        "it needs them, add them to your environment file, and use `litefs_deploy send-secrets`."
    )


def _accepted_keys(cluster: Cluster, release: str) -> list[str]:
    """Return SECRET_KEY and its fallbacks; none if the release's settings do not load."""
    try:
        return read_keys(find_stored(cluster, release).ask, release)
    except Unreachable:
        raise
    except DeployError:
        return []


def describe_survivors(cluster: Cluster, environment_file: Path) -> str:
    """Return a warning if the machines that remain after `abandon-lost` may have earlier secrets, or "".

    Only the owner's file can show that they have missed a deploy.
    """
    own = readable_variables(environment_file)
    if not own:
        return "If the remaining machines have missed a deploy, their earlier code and secrets return."
    deployed = cluster.environment.variables
    differing = sorted(name for name in {*own, *deployed} if own.get(name) != deployed.get(name))
    if not differing:
        return ""
    return (
        f"Warning: the remaining machines have other values than {environment_file.name} for {', '.join(differing)}. "
        "If they have missed a change, their earlier secrets return until you use `litefs_deploy send-secrets`."
    )
