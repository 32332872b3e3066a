"""The site as the machines will run it, which another process reads from litefs_settings.py."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from litefs_django.deploy import layout
from litefs_django.deploy.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.environment_file import read_environment_file
from litefs_django.deploy.errors import DeployError

# Begins the line with the result of a task. The site may print other lines.
RESULT = "litefs_deploy result: "
_ENV_FILE = re.compile(r"""^[^#\n]*["']ENV_FILE["']\]?\s*[:=]\s*["']([^"']+)["']""", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class Site:
    """`project` is the directory of manage.py. `environment` is None if this computer has no environment file.

    `node_settings` are those that only a restart of litefs_run changes. `errors` and `warnings` are from the checks.
    """

    project: Path
    deploy: DeploySettings
    environment: Mapping[str, str] | None
    node_settings: Mapping[str, str]
    run_path: str
    stop_timeout: int
    extras: Sequence[str]
    application: str
    is_asgi: bool
    static_prefix: str
    stores_uploads: bool
    errors: Sequence[str]
    warnings: Sequence[str]


def read_result(output: str) -> Any:
    """Return the result in the output of `litefs_deploy --task`."""
    return json.loads(output.rpartition(RESULT)[2].partition("\n")[0])


def inspect_site(manage: Path, new_module: str | None = None) -> Site:
    """Load the machines' settings without LiteFS. `new_module` is their text if it is not saved yet."""
    project = manage.parent
    # The settings may need the variables, so the file's name is first taken from their text.
    text = new_module or manage.with_name(f"{layout.SETTINGS_MODULE}.py").read_text("utf-8", "replace")
    name = named[1] if (named := _ENV_FILE.search(text)) else DeploySettings.env_file
    environment = read_environment_file(project / Path(name).expanduser())
    found = _describe(manage, environment or {}, new_module)
    deploy = parse_deploy_settings(found.pop("deploy"))
    if deploy.env_file != name:
        environment = read_environment_file(project / Path(deploy.env_file).expanduser())
        found = _describe(manage, environment or {}, new_module)
        del found["deploy"]
    if found.pop("nodes") != {name: name in deploy.witnesses for name in deploy.machines}:
        raise DeployError('LITEFS["NODES"] must list the same machines and witnesses as LITEFS_DEPLOY.')
    return Site(project=project, deploy=deploy, environment=environment, **found)


def _describe(manage: Path, environment: Mapping[str, str], new_module: str | None) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as directory:
        if new_module is not None:
            Path(directory, f"{layout.SETTINGS_MODULE}.py").write_text(new_module, "utf-8")
        variables = {
            **os.environ,
            "SECRET_KEY": secrets.token_urlsafe(50),
            **environment,
            "DJANGO_SETTINGS_MODULE": layout.OFFLINE_SETTINGS,
            "LITEFS_OFFLINE_PATH": directory,
            "LITEFS_SECRET": "a placeholder for the secret of the machines",
            "LITEFS_STATIC_ROOT": f"{directory}/static",
            "NODE": "",
            "PYTHONPATH": os.pathsep.join([directory, *filter(None, sys.path)]),
        }
        command = [sys.executable, str(manage), "litefs_deploy", "--task=describe"]
        ended = subprocess.run(command, env=variables, input="{}", capture_output=True, text=True, check=False)
    if ended.returncode:
        reason = ended.stderr.strip().removeprefix("CommandError: ")
        raise DeployError(f"The site cannot be loaded with {layout.SETTINGS_MODULE}.py:\n{reason}")
    found: dict[str, Any] = read_result(ended.stdout)
    return found
