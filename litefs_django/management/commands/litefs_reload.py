"""`manage.py litefs_reload`: load a new release into the running server, if it can start."""

import traceback
from argparse import SUPPRESS

from django.conf import settings
from django.core.management.base import CommandError, CommandParser
from django.core.servers.basehttp import get_internal_wsgi_application
from django.urls import get_resolver
from django.utils.module_loading import import_string

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.checks.starting import secret_key_hashes
from litefs_django.cluster.peers.control import ask
from litefs_django.conf.required import require_supervised_settings
from litefs_django.management.base import LiteFSCommand

_TIMEOUT = 10.0  # seconds


class Command(LiteFSCommand):
    help = "Loads the project for a trial. If that works, reloads this node's server and its --on-primary commands."

    def add_arguments(self, parser: CommandParser) -> None:
        # For the supervisor of a new primary, whose server has skipped writes while it loaded.
        parser.add_argument("--only-load", action="store_true", help=SUPPRESS)

    def handle(self, *, only_load: bool, **options: object) -> None:
        if only_load:
            _load_project()
            return
        configured = require_supervised_settings()
        try:
            _load_project()
        except Exception as error:
            self.stderr.write(traceback.format_exc())
            raise CommandError(
                f"This release cannot start: {error}\nThe server keeps running the old one. Correct the release or put "
                "the old files back now, because a server that restarts would load it."
            ) from error
        if hashes := secret_key_hashes():
            ask(configured.run_path, "change_secret_keys", timeout=_TIMEOUT, hashes=hashes)
        self.log(ask(configured.run_path, "reload", timeout=_TIMEOUT))


def _load_project() -> None:
    """Import what a server imports for its first request."""
    if asgi := getattr(settings, "ASGI_APPLICATION", None):
        import_string(asgi)
    else:
        get_internal_wsgi_application()
    if getattr(settings, "ROOT_URLCONF", None):
        get_resolver().url_patterns  # noqa: B018
