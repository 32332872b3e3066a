"""The command also exists for a project that has installed only this app."""

from __future__ import annotations

from litefs_django.management.commands.litefs_files import Command

__all__ = ["Command"]
