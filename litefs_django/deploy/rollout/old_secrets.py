"""The secrets that return with an earlier release (DESIGN.md, "Going back")."""

from dataclasses import dataclass
from pathlib import Path

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.deployed_secrets import read_keys, read_variables
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.rollout.installing import find_stored

IN_THE_DATA = (
    "Passwords, sessions, tokens and permissions in the data return to that moment, too. Change or revoke again those "
    "that were changed or revoked since."
)


@dataclass(frozen=True)
class OldSecrets:
    """The differences between the secrets of the present release and of an earlier `release`."""

    release: str
    returning: list[str]  # the names that get their earlier value again
    lacking: list[str]  # the variables that the earlier release does not have

    @classmethod
    def find(cls, cluster: Cluster, present: str, earlier: str) -> OldSecrets:
        """Compare two stored releases."""
        if present == earlier:
            return cls(earlier, [], [])
        # Without the present release, each earlier value may differ.
        is_stored = any(present in machine.facts.releases for machine in cluster.machines)
        new = read_variables(find_stored(cluster, present), present) if is_stored else {}
        old = read_variables(find_stored(cluster, earlier), earlier)
        returning = {name for name, value in old.items() if value and value != new.get(name)}
        lacking = {name for name, value in new.items() if value and not old.get(name)}
        # The key may also be the generated one, or come from the code or from a variable with any name.
        new_keys = _accepted_keys(cluster, present)
        old_keys = _accepted_keys(cluster, earlier)
        # The present release has the same key without this variable.
        returning -= {name for name in returning if name not in new and old[name] in new_keys[:1]}
        if not (new_keys and old_keys):
            # The keys are unknown, so guess from the names.
            returning |= {name for name in lacking if "SECRET" in name}
        elif old_keys[0] != new_keys[0]:
            returning.add("SECRET_KEY")
        elif set(old_keys) - set(new_keys):
            returning.add("SECRET_KEY_FALLBACKS")
        # The earlier release has the same key without this variable.
        lacking -= {name for name in lacking if new[name] in old_keys[:1]}
        return cls(earlier, sorted(returning), sorted(lacking - returning))

    def describe(self) -> list[str]:
        lines = []
        if self.lacking:
            lines.append(f"Release {self.release} runs without these variables: {', '.join(self.lacking)}.")
        if self.returning:
            lines.append(
                f"Warning: release {self.release} brings back the earlier value of {', '.join(self.returning)}. A key "
                "that has leaked is valid again, and one that its service has revoked fails. To use the newer values, "
                "deploy working code with your environment file."
            )
        return lines

    def confirm(self, console: Console, *, has_approval: bool) -> None:
        """Name the changes. Raise DeployError if an earlier value would return without the owner's approval."""
        for line in self.describe():
            console.note(line)
        if self.returning and not has_approval and not console.agrees("Use the earlier values again"):
            raise DeployError(
                f"Canceled. To go back with the earlier value of {', '.join(self.returning)}, add --replace-secrets."
            )


def _accepted_keys(cluster: Cluster, release: str) -> list[str]:
    """Return SECRET_KEY and its fallbacks; none if the release's settings do not load."""
    try:
        return read_keys(find_stored(cluster, release), release)
    except Unreachable:
        raise
    except DeployError:
        return []


def describe_survivors(cluster: Cluster, release: str, environment_file: Path) -> str:
    """Return a warning if the machines that remain after `abandon-lost` may have earlier secrets, or "".

    Only the owner's file can show that they have missed a deploy.
    """
    own = readable_variables(environment_file)
    if not own:
        return "If the remaining machines have missed a deploy, their earlier code and secrets return."
    deployed = read_variables(find_stored(cluster, release), release)
    differing = sorted(name for name in {*own, *deployed} if own.get(name) != deployed.get(name))
    if not differing:
        return ""
    return (
        f"Warning: the remaining machines have other values than {environment_file.name} for {', '.join(differing)}. "
        "If they have missed a deploy, their earlier secrets return until you deploy again."
    )
