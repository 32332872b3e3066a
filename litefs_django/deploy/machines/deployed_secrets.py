"""The variables that the machines have, and what an environment file would change in them."""

import hmac
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from litefs_django.deploy.common.task_results import read_result
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.environment_file import from_shell
from litefs_django.deploy.packing.release import Release

_SETTINGS_TIMEOUT = 30.0  # seconds; settings that hang may be the reason for a rollback


def read_variables(machine: Machine, release: str) -> dict[str, str]:
    """Return the variables of the environment file that a stored release was deployed with."""
    return from_shell(machine.ask("release_file", release, "environment"))


def read_keys(machine: Machine, release: str) -> list[str]:
    """Return the release's SECRET_KEY, and then its fallbacks. Raise DeployError if its settings do not load."""
    timeout = ("timeout", "--signal=KILL", str(_SETTINGS_TIMEOUT))
    output = machine.ask("run", release, *timeout, "python", "-m", "litefs_django.deploy.on_machine.secret_keys")
    return list(read_result(output))


@dataclass(frozen=True)
class DeployedSecrets:
    """The variables of the deployed release, and the SECRET_KEY that the first deploy has generated.

    `replaced` has keyed digests of the values that earlier deploys have replaced. They reveal an old file.
    """

    variables: Mapping[str, str]
    replaced: Sequence[str]
    generated_key: str
    cluster_secret: str

    @classmethod
    def read(cls, machine: Machine, release: Release) -> DeployedSecrets:
        """Return the secrets of the machine's current release."""
        facts = machine.facts
        variables = read_variables(machine, facts.current)
        return cls(variables, release.replaced_secrets, facts.secret_key, facts.litefs_secret)

    def changed(self, new: Mapping[str, str]) -> list[str]:
        """Return the names of the variables that are added, changed or removed. The generated key is a default."""
        default = {"SECRET_KEY": self.generated_key}
        before = default | dict(self.variables)
        after = default | dict(new)
        return sorted(name for name in {*before, *after} if before.get(name) != after.get(name))

    def losses(self, new: Mapping[str, str], key_names: Collection[str]) -> list[str]:
        """Return the changes that need the owner's approval. The site takes its SECRET_KEY from one of `key_names`."""
        changed = self.changed(new)
        old = self.variables
        removed = [name for name in changed if old.get(name) and not new.get(name)]
        reverted = [name for name in changed if name in new and self._was_replaced(name, new[name])]
        changed_keys = [name for name in changed if name in key_names and self._is_other_key(name, new.get(name))]
        losses = []
        if removed:
            losses.append(f"remove {', '.join(removed)}")
        if reverted:
            losses.append(f"return {', '.join(reverted)} to an earlier value")
        if changed_keys:
            losses.append(
                f"change {', '.join(changed_keys)}, which logs all users out, breaks signed links to uploads and makes "
                "encrypted data unreadable"
            )
        return losses

    def _is_other_key(self, name: str, key: str | None) -> bool:
        """Return True if the site gets another SECRET_KEY by taking `key` from the variable `name`."""
        if not key:  # prechecks.py refuses an empty key
            return False
        if name in self.variables:
            return key != self.variables[name]
        # The variable is new, so the site has used the machines' variable SECRET_KEY (litefs_settings.py-tpl).
        return key != self.variables.get("SECRET_KEY", self.generated_key)

    def replaced_after(self, new: Mapping[str, str]) -> list[str]:
        """Return `replaced` for a release with these variables."""
        known = _digests(self.generated_key, self.variables).union(self.replaced)
        return sorted(known - self._stored_forms(new))

    def _was_replaced(self, name: str, value: str) -> bool:
        return not self._stored_forms({name: value}).isdisjoint(self.replaced)

    def _stored_forms(self, variables: Mapping[str, str]) -> set[str]:
        """Return the digests that `replaced` may have for these variables.

        Machine format 10 and older use the cluster's secret as the key. A digest cannot be converted.
        """
        return _digests(self.generated_key, variables) | _digests(self.cluster_secret, variables)


def _digests(key: str, variables: Mapping[str, str]) -> set[str]:
    messages = (json.dumps([name, value]).encode() for name, value in variables.items())
    return {hmac.digest(key.encode(), message, "sha256").hex()[:16] for message in messages}
