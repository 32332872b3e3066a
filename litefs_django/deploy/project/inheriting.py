"""The settings that a further deployment, such as staging, takes from production at its first deploy."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from litefs_django.conf import site_conf
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.project.settings_file import PRODUCTION, SettingsFile


@dataclass(frozen=True)
class Inherited:
    """All that describes the code. The domains, the secrets, the backup and the alerts are each deployment's own."""

    values: Mapping[str, str]  # code for the template of the settings
    fix: Fix
    has_jobs: bool

    @classmethod
    def find(cls, file: SettingsFile, checkout: Loader, console: Console, *, is_dry_run: bool) -> Inherited | None:
        """Return None for production itself, and for a project without it. A dry run asks nothing."""
        production = SettingsFile.read(file.project, PRODUCTION)
        if file.name == PRODUCTION or not production.text:
            return None
        try:
            deploy, loaded = production.load(checkout)
        except DeployError as error:
            console.note(f"Warning: {file.path.name} inherits nothing from {production.path.name}. {error}")
            return None
        console.note(f"{file.path.name} gets the packages, the build and the directories of {production.path.name}.")
        has_jobs = not (deploy.workers or deploy.schedule) or _wants_jobs(file, deploy, console, is_dry_run=is_dry_run)
        # `copy-production` needs the same file names.
        databases = loaded.values["DATABASES"]
        names = {alias: Path(entry["NAME"]).name for alias, entry in databases.items() if site_conf.uses_litefs(entry)}
        values = {
            "packages": _as_code(deploy.packages),
            "build": _as_code(deploy.build),
            "check_path": "" if deploy.check_path == "/" else _as_code(deploy.check_path),
            "public_uploads": _as_code(deploy.public_uploads),
            "database_names": _as_code(names),
        }
        fix = Fix(
            shared_directories=deploy.shared_directories,
            directories=deploy.directories,
            include=deploy.include,
            workers=deploy.workers if has_jobs else (),
            schedule=deploy.schedule if has_jobs else {},
        )
        return cls(values, fix, has_jobs)


def _wants_jobs(file: SettingsFile, deploy: DeploySettings, console: Console, *, is_dry_run: bool) -> bool:
    jobs = "".join(f"\n    {command}" for command in (*deploy.workers, *deploy.schedule))
    found = f"Production has these workers and scheduled commands:{jobs}"
    question = f"With production's data, they may send mail or charge cards a second time. Run them on {file.name}, too"
    if not is_dry_run and console.agrees(f"{found}\n{question}"):
        return True
    console.note(f'{file.name} runs no workers and no scheduled commands. "WORKERS" and "SCHEDULE" change that.')
    return False


def _as_code(value: object) -> str:
    return str(value) if isinstance(value, bool) else json.dumps(value, ensure_ascii=False)
