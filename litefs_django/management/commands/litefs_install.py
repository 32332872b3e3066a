from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from django.core.management.base import BaseCommand, CommandError

from litefs_django import conf
from litefs_django._litefs.errors import BinaryError, SettingsError
from litefs_django._litefs.install import binary, build, requirements
from litefs_django.management.base import HINT, disabled_message


class Command(BaseCommand):
    help = f"Find or build LiteFS {binary.VERSION}, and list what else this machine lacks to run it."
    # This command installs what some checks require.
    requires_system_checks = []

    def handle(self, *, verbosity: int, **options: object) -> None:
        if not conf.is_enabled():
            self.stderr.write(self.style.WARNING(f"{disabled_message()} {HINT}"))
        configured, allow_other = self._read_settings()
        try:
            path = _find_or_build(configured, self._print if verbosity else lambda line: None)
        except BinaryError as error:
            raise CommandError(str(error)) from error
        if verbosity:
            self._print(self.style.SUCCESS(f"LiteFS {binary.VERSION}: {path}"))
            self._print_missing_requirements(allow_other)

    def _read_settings(self) -> tuple[str | None, bool]:
        """Return BINARY and ALLOW_OTHER, or their defaults if LITEFS is invalid, as it may be in an image build."""
        try:
            settings = conf.read()
        except SettingsError as error:
            warning = f'LITEFS is invalid, ignoring LITEFS["BINARY"] and LITEFS["ALLOW_OTHER"]:\n{error}'
            self.stderr.write(self.style.WARNING(warning))
            return None, False
        return settings.binary, settings.allow_other

    def _print_missing_requirements(self, allow_other: bool) -> None:
        missing = requirements.missing_requirements(os.geteuid() == 0, allow_other)
        self._print("This machine lacks:" if missing else "This machine can run it.")
        for requirement in missing:
            self._print(f"- {requirement.missing}: {requirement.command}")

    def _print(self, line: str) -> None:
        self.stdout.write(line)
        # Show the progress of a build in logs too.
        self.stdout.flush()


def _find_or_build(configured: str | None, progress: Callable[[str], None]) -> Path:
    """Return a verified binary. Raise BinaryError if there is none.

    A binary that is configured or came with the package is never replaced.
    """
    try:
        found = binary.find(configured)
    except BinaryError:
        found = None
    if found is not None:
        try:
            binary.verify(found)
        except BinaryError:
            if configured is not None or found == binary.BUNDLED:
                raise
        else:
            return found
    target = binary.installed_path() if configured is None else Path(configured).absolute()
    build.build(target, progress)
    return target
