"""The refusal of a command on Windows."""

import sys

from django.core.management.base import CommandError

from litefs_django.conf import site_conf


class _NeedsLinux(SystemExit, CommandError):
    """Also a SystemExit, because Django prints a traceback for a CommandError while it imports a command."""

    returncode = 1


def refuse_windows() -> None:
    if sys.platform == "win32":
        raise _NeedsLinux("This command does not run on Windows. Use WSL 2 (wsl --install), and run it there.")


def refuse_litefs_on_windows() -> None:
    """Refuse a command that also works without LiteFS, unless LiteFS is disabled."""
    if sys.platform == "win32" and site_conf.is_enabled():
        raise CommandError('LiteFS does not run on Windows. Use WSL 2, or set LITEFS["ENABLED"] to False.')
