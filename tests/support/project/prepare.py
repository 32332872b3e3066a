"""A database with the project's tables and a superuser. Copying it is much faster than a migration on each cluster."""

import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.machine import ROOT

USERNAME, PASSWORD = "ada", "correct horse battery"

_PREPARE = f"""
import django
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
call_command("migrate", run_syncdb=True, verbosity=0)
call_command("createcachetable", verbosity=0)
User.objects.create_superuser({USERNAME!r}, password={PASSWORD!r})
"""


@cache
def prepared_database() -> bytes:
    variables = os.environ | {
        "DJANGO_SETTINGS_MODULE": "tests.support.project.settings",
        "LITEFS_TEST_LITEFS": '{"ENABLED": false}',
        "LITEFS_TEST_SETTINGS": '{"PAGES": "all"}',
        "PYTHONPATH": str(ROOT),
    }
    with TemporaryDirectory() as directory:
        subprocess.run([sys.executable, "-c", _PREPARE], cwd=directory, env=variables, check=True, timeout=120)
        return Path(directory, "db.sqlite3").read_bytes()
