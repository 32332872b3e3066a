"""Provides the command if INSTALLED_APPS has "litefs_django.files" without "litefs_django"."""

from __future__ import annotations

from litefs_django.management.commands.litefs_files import Command

__all__ = ["Command"]
