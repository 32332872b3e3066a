from __future__ import annotations

from litefs_django._litefs.errors import LiteFSError


class DeployError(LiteFSError):
    """litefs_deploy cannot continue. The message contains the fix."""


class Unreachable(DeployError):
    """A machine does not answer, or has restarted during the deploy."""


class NotServing(DeployError):
    """A node was switched, but does not serve the release."""
