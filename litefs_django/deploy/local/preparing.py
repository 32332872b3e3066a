"""`litefs_local prepare`, which the launcher runs on the first node, with the databases as plain files."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.core.management import CommandError, call_command

from litefs_django.checks.caches_sessions_uploads import is_on_disk
from litefs_django.deploy.local import findings
from litefs_django.deploy.local.application import migrate
from litefs_django.deploy.local.node_setup import SETTINGS

FINDINGS = "findings.json"  # beside the databases


def prepare(uploads: str | None) -> None:
    """Store the findings, migrate the databases, and import the uploads. Print only problems."""
    if settings.SETTINGS_MODULE != SETTINGS:
        raise CommandError("manage.py ignores DJANGO_SETTINGS_MODULE. Use os.environ.setdefault() there.")
    found = [asdict(each) for each in findings.of_node(Path.cwd())]
    Path(os.environ["LITEFS_OFFLINE_PATH"], FINDINGS).write_text(json.dumps(found))
    migrate()
    if uploads and apps.is_installed("litefs_django.files") and not is_on_disk("default"):
        try:
            call_command("litefs_files", "import", uploads, verbosity=0)
        except CommandError:
            sys.stderr.write("These uploads were not copied to the nodes.\n")
