"""`manage.py litefs_config`: print the configuration of LiteFS for this node."""

from pathlib import Path

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.conf.generate import ConfigGenerator
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.required import require_settings
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.paths import exists


class Command(LiteFSCommand):
    help = "Prints the litefs.yml that litefs_run generates for this node from settings.LITEFS."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--output", type=Path, metavar="FILE", help="Write to FILE instead. Only its owner may read it."
        )

    def handle(self, *, output: Path | None, **options: object) -> None:
        settings = require_settings()
        if is_own_litefs(settings):
            raise CommandError(
                "This file works only under litefs_run. Keep your litefs.yml for a LiteFS that you start yourself."
            )
        generator = ConfigGenerator(settings)
        if output is None:
            self.stdout.write(generator.render(), ending="")
            return
        target = output.resolve()
        if exists(target) and not target.is_file():
            raise CommandError(f"--output {output} cannot be written: it is not a file.")
        try:
            generator.write(target)
        except OSError as error:
            raise CommandError(f"--output {output} cannot be written: {error.strerror}.") from error
        self.log(f"Written to {output}.")
