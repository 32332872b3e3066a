"""`manage.py litefs_files ACTION`: import, export, restore or clean up uploads.

This module reads the arguments. The actions on a site's own uploads need the models of the optional app, so they are in
files/actions.py. `export --from` and `restore` work without that app, and are in data/restored_files.py.
"""

import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.exceptions import SuspiciousFileOperation
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.utils._os import safe_join
from django.utils.module_loading import import_string

from litefs_django.data.output import Output, command_errors
from litefs_django.management.windows import refuse_windows


class Command(BaseCommand):
    help = "Copies files into the storage of uploads or out of it, and finds files that are no longer used."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        importing = actions.add_parser("import", help="Copy the files of a directory into the storage.")
        importing.add_argument(
            "directory",
            nargs="?",
            default=settings.MEDIA_ROOT,
            metavar="DIRECTORY",
            help="Default: MEDIA_ROOT. With -, read a tar archive from the standard input.",
        )
        importing.add_argument("--into", metavar="PATH", help="Copy them to this path in any shared directory instead.")
        restoring = actions.add_parser("restore", help="Copy deleted files of shared directories from the backup.")
        restoring.add_argument("paths", nargs="+", metavar="PATH", help="A file or a directory, like media/a.pdf.")
        restoring.add_argument(
            "--at", required=True, metavar="TIME", help="A moment at which it existed, like '2026-12-24 17:59:30'."
        )
        actions.add_parser("versions", help="Print the versions that signed URLs have, as JSON.")
        exporting = actions.add_parser("export", help="Copy all files into a directory.")
        exporting.add_argument("directory", metavar="DIRECTORY")
        exporting.add_argument(
            "--from",
            dest="file",
            type=Path,
            metavar="FILE",
            help="Extract all shared directories from this copy of litefs_directories.sqlite3 instead.",
        )
        unused = actions.add_parser(
            "unused", help="List files that no FileField and no known thumbnail package refers to."
        )
        unused.add_argument("--delete", action="store_true", help="Delete them, and uploads that were interrupted.")
        unused.add_argument(
            "--keep",
            action="append",
            default=[],
            metavar="PATTERN",
            help="Ignore names that match PATTERN, for example 'editor/*'. You can repeat the option.",
        )

    def handle(self, *, action: str, verbosity: int, **options: Any) -> None:
        if options.get("file"):
            refuse_windows()
            self._unpack(options["file"], Path(options["directory"]), verbosity)
            return
        if action == "restore":
            refuse_windows()
            self._restore(options["paths"], options["at"], verbosity)
            return
        if not apps.is_installed("litefs_django.files"):
            raise CommandError(
                f'`litefs_files {action}` needs "litefs_django.files" in INSTALLED_APPS. For a deployed site, run '
                f"`litefs_deploy manage litefs_files {action}` instead."
            )
        actions = import_string("litefs_django.files.actions.Actions")(self.stdout, self.stderr, verbosity)
        if action == "unused":
            actions.find_unused(delete=options["delete"], keep=options["keep"])
        elif action == "versions":
            actions.print_versions()
        elif action == "export":
            actions.export_files(Path(options["directory"]))
        else:
            with _as_directory(options["directory"]) as directory:
                actions.import_files(directory, options["into"])

    def _restore(self, paths: list[str], at: str, verbosity: int) -> None:
        from litefs_django.data import restored_files  # needs Linux

        report = Output(self.stdout, self.stderr, verbosity).log
        with command_errors("Run the command again to continue."):
            result = restored_files.restore(paths, at, report)
        for path, reason in result.failures.items():
            self.stderr.write(f"Cannot restore {path!r}: {reason}.")
        report(f"Restored {result.copied} files. {result.present} were still there.")
        if result.failures:
            raise CommandError(f"{len(result.failures)} files were not restored. Nothing was overwritten.")

    def _unpack(self, file: Path, directory: Path, verbosity: int) -> None:
        from litefs_django.data import restored_files  # needs Linux

        def report(line: str) -> None:
            if verbosity > 0:
                self.stdout.write(line)

        restored_files.unpack(file, directory, report)


@contextmanager
def _as_directory(argument: str) -> Iterator[Path]:
    """Yield the directory that `import` reads. For "-", that is a temporary one with the archive's files."""
    if argument == "-":
        with tempfile.TemporaryDirectory() as directory:
            _extract_input(directory)
            yield Path(directory)
    elif not argument:
        raise CommandError("MEDIA_ROOT is not set. Name the directory that contains the files.")
    elif not Path(argument).is_dir():
        raise CommandError(f"{str(argument)!r} is not a directory. Name the one that contains the files.")
    else:
        yield Path(argument)


def _extract_input(directory: str) -> None:
    """Extract the tar archive on the standard input. Raise CommandError unless it has only files and directories."""
    try:
        with tarfile.open(fileobj=sys.stdin.buffer, mode="r|*") as archive:
            for member in archive:
                if member.isdir():
                    continue
                content = archive.extractfile(member) if member.isfile() else None
                if content is None:
                    raise tarfile.TarError(f"{member.name!r} is a link, a pipe or a device")
                path = Path(safe_join(directory, member.name))
                path.parent.mkdir(parents=True, exist_ok=True)
                with path.open("wb") as file:
                    shutil.copyfileobj(content, file)
        if not os.listdir(directory):  # tar writes such an archive if it does not find the name
            raise tarfile.TarError("it has no file")
    except (tarfile.TarError, OSError, SuspiciousFileOperation) as error:
        raise CommandError(
            f"Cannot read the archive on the standard input: {error}. Nothing was copied. Create it with "
            "`tar -C DIRECTORY -c NAME`."
        ) from error
