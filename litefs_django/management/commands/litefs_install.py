"""`manage.py litefs_install`: find or build LiteFS, and list what else this machine needs."""

import os

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.conf import site_conf
from litefs_django.conf.required import disabled_hint, disabled_message
from litefs_django.litefs.install import binary, build, requirements
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.errors import SettingsError


class Command(LiteFSCommand):
    help = f"Find or build LiteFS {binary.VERSION}, and list what else this machine lacks to run it."

    def handle(self, **options: object) -> None:
        if not site_conf.is_enabled():
            self.stderr.write(self.style.WARNING(f"{disabled_message()} {disabled_hint()}"))
        configured, allow_other = self._read_settings()
        path = build.find_or_build(configured, self.log)
        self.log(self.style.SUCCESS(f"LiteFS {binary.VERSION}: {path}"))
        missing = requirements.missing_requirements(os.geteuid() == 0, allow_other)
        self.log("This machine lacks:" if missing else "This machine can run it.")
        for requirement in missing:
            self.log(f"- {requirement.missing}: {requirement.command}")

    def _read_settings(self) -> tuple[str | None, bool]:
        """Return BINARY and ALLOW_OTHER, or their defaults if LITEFS is invalid, as it may be in an image build."""
        try:
            settings = site_conf.read()
        except SettingsError as error:
            warning = f'LITEFS is invalid, ignoring LITEFS["BINARY"] and LITEFS["ALLOW_OTHER"]:\n{error}'
            self.stderr.write(self.style.WARNING(warning))
            return None, False
        return settings.binary, settings.allow_other
