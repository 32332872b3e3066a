"""The errors of litefs_deploy and litefs_local. The commands print their messages without a traceback."""

from collections.abc import Iterator
from contextlib import contextmanager

from litefs_django.system.errors import LiteFSError


class DeployError(LiteFSError):
    """litefs_deploy cannot continue. The message contains the fix."""


class Unreachable(DeployError):
    """A machine does not answer, or has restarted during the deploy."""


class NotServing(DeployError):
    """A node was switched, but does not serve the release."""


class MissingPackage(DeployError):
    """The machines' settings need a package that the user's computer lacks."""


class QueryAtImport(DeployError):
    """The site cannot be loaded without its tables."""


class SettingsMistake(DeployError):
    """The owner has to edit the deployment's settings file."""


class ProviderError(DeployError):
    """The DNS provider has failed. It asks for a pause of `retry_after` seconds."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class UnsuitableProvider(ProviderError):
    """The DNS provider answers, but cannot manage the domain. The message contains the fix."""


class Refusals:
    """Collects the reasons against a deploy, so that the owner can fix all of them at once."""

    def __init__(self) -> None:
        self._texts: list[str] = []
        self.preface = ""  # a paragraph before the reasons
        self.needs_settings_file = False  # True if the owner has to open that file for one of them

    def __bool__(self) -> bool:
        return bool(self._texts)

    def __str__(self) -> str:
        paragraphs = [self.preface, *self.texts]
        return "\n\n".join(filter(None, paragraphs))

    @property
    def texts(self) -> list[str]:
        """The reasons, each once: several checks may find the same."""
        return list(dict.fromkeys(self._texts))

    def add(self, *texts: str, needs_settings_file: bool = False) -> None:
        self._texts += texts
        if needs_settings_file:
            self.needs_settings_file = True

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Add the block's DeployError, and continue after the block."""
        try:
            yield
        except DeployError as error:
            self.add(str(error), needs_settings_file=isinstance(error, SettingsMistake))

    def raise_if_any(self) -> None:
        if self:
            raise DeployError(str(self))
