"""Importing this module ends a command on Windows. Import it before any module that needs Unix."""

from litefs_django.management.windows import refuse_windows

refuse_windows()
