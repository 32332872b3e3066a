"""The variables that the machines have, and what an environment file would change in them."""

import hmac
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from litefs_django.deploy.common.task_results import read_result
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.packing.release import Release

_SETTINGS_TIMEOUT = 30.0  # seconds; settings that hang may be the reason for a rollback
OLD_FILE_FIX = "Correct the file. If the change is intended, add --replace-secrets."


def read_keys(call: Callable[..., str], release: str) -> list[str]:
    """Return the release's SECRET_KEY, and then its fallbacks. Raise DeployError if its settings do not load.

    `call` is a machine's `ask`, or its `change` for the variables that this command is trying.
    """
    timeout = ("timeout", "--signal=KILL", str(_SETTINGS_TIMEOUT))
    output = call("run", release, *timeout, "python", "-m", "litefs_django.deploy.on_machine.secret_keys")
    return list(read_result(output))


@dataclass(frozen=True)
class DeployedSecrets:
    """The site's variables, and the SECRET_KEY that the first deploy has generated."""

    variables: Mapping[str, str]
    replaced: Sequence[str]  # as in `Environment`
    generated_key: str

    @classmethod
    def of(cls, cluster: Cluster, release: Release) -> DeployedSecrets:
        """Return the secrets of a site that runs this release."""
        assert cluster.newest is not None
        environment = cluster.environment
        replaced = environment.replaced if environment.serial else release.replaced_secrets
        return cls(environment.variables, replaced, cluster.newest.facts.secret_key)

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

    def replace_by(self, new: Mapping[str, str]) -> Environment:
        """Return the environment with these variables, which remembers the present values."""
        known = _digests(self.generated_key, self.variables).union(self.replaced)
        return Environment(new, sorted(known - _digests(self.generated_key, new)))

    def _was_replaced(self, name: str, value: str) -> bool:
        return not _digests(self.generated_key, {name: value}).isdisjoint(self.replaced)


def describe_losses(env_file: str, losses: Sequence[str]) -> str:
    return f"{env_file} may be an old file. It would {'; and '.join(losses)}."


def _digests(key: str, variables: Mapping[str, str]) -> set[str]:
    messages = (json.dumps([name, value]).encode() for name, value in variables.items())
    return {hmac.digest(key.encode(), message, "sha256").hex()[:16] for message in messages}
