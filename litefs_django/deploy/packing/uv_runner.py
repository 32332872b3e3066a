"""Runs uv on this computer with the indexes that pip will use on the machines."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from uv import find_uv_bin

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.pip_format import is_option
from litefs_django.deploy.packing.requirements import Requirements

_ONLY_FOR_UV = ("-r", "-c", "--requirement", "--constraint", "--require-hashes")  # pip gets only the result
_INDEX_OPTIONS = ("-i", "--index-url", "--extra-index-url")


class Unresolved(DeployError):
    """uv could not look for versions, usually because an index does not answer."""


class Conflict(DeployError):
    """No versions meet the requirements, or uv cannot get a package."""


class Uv:
    """Runs in `copy`, a copy of the release's files. Its own files go into `directory`, the one above."""

    def __init__(self, requirements: Requirements, copy: Path, environment: Mapping[str, str]) -> None:
        self.requirements = requirements
        self.copy = copy
        self.directory = copy.parent
        self.environment = environment
        self.options = [line for line in requirements.lines if is_option(line) and not line.startswith(_ONLY_FOR_UV)]
        named = re.findall(r"\$\{(\w+)\}", "\n".join([*requirements.lines, *requirements.constraints]))
        # A package's build gets none of the site's other secrets.
        self._secrets = {name: environment[name] for name in named if environment.get(name)}
        self.variables = self._secrets | {name: value for name, value in environment.items() if name.startswith("PIP_")}

    def pip(self, arguments: Sequence[str], lines: Sequence[str], task: str) -> None:
        """Run `uv pip` with these lines as the file "-". Raise Conflict or Unresolved: "uv cannot TASK"."""
        command = [find_uv_bin(), "pip", *arguments, f"--project={self.directory}", f"--python={sys.executable}"]
        environment = {**os.environ, **self.variables}
        lines = _with_options(lines, environment)
        # URLs with passwords stay out of the list of processes.
        ended = subprocess.run(
            [*command, "--no-sources", "--quiet", "--color=never"],
            input="\n".join(lines),
            cwd=self.copy,
            env=self._uv_variables(lines) | environment,
            capture_output=True,
            encoding="utf-8",
            check=False,
        )
        if ended.returncode:
            reason = without_passwords(self.hide_secrets(ended.stderr.strip())).replace(f"{self.copy}/", "")
            kind = Conflict if ended.returncode == 1 else Unresolved
            raise kind(
                f"uv cannot {task}:\n{reason}\n"
                "If versions conflict, change yours, and update the lock file if you have one. litefs-deploy stands "
                "for the packages that a deploy adds, such as gunicorn. This computer must "
                "reach each index and repository. For a private index, add to the environment file: "
                "PIP_EXTRA_INDEX_URL=https://USER:PASSWORD@HOST/PATH"
            )

    def _uv_variables(self, lines: Sequence[str]) -> dict[str, str]:
        """Return uv's variables, mostly for those of pip's options that it ignores in a file."""
        variables = {"UV_NO_WRAP": "1"}  # a line break in a URL would keep its password from being hidden
        if hosts := re.findall(r"^--trusted-host[=\s]+(\S+)", "\n".join(lines), re.MULTILINE):
            variables["UV_INSECURE_HOST"] = " ".join(hosts)
        if "--pre" in lines:
            variables["UV_PRERELEASE"] = "allow"
        # uv takes a package only from the first index that has its name. Hashes make that protection unnecessary.
        if self.requirements.has_all_hashes:
            variables["UV_INDEX_STRATEGY"] = "unsafe-first-match"
        return variables

    def hide_secrets(self, text: str) -> str:
        """Replace the secret values by their variables. uv may have quoted some of their characters."""
        names = sorted(self._secrets, key=lambda name: -len(self._secrets[name]))
        patterns = ("".join(f"(?:{re.escape(c)}|%{ord(c):02X})" for c in self._secrets[name]) for name in names)
        values = re.compile("|".join(f"({pattern})" for pattern in patterns))

        def hide(url: re.Match[str]) -> str:
            return values.sub(lambda found: f"${{{names[(found.lastindex or 0) - 1]}}}", url[0])

        return re.sub(r"https?://\S+|(?<=://)\S+", hide, text) if names else text


def without_passwords(text: str) -> str:
    """Mask the user and the password in each HTTP URL, unless a variable holds them."""
    return re.sub(r"(https?://)(?![^\s/]*\$\{\w+\}@)[^\s/]+@", r"\1****@", text)


def _with_options(lines: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Add the options for pip's variables, which uv ignores. Of the indexes, keep those that pip would use."""
    result = ["--no-index"] if variables.get("PIP_NO_INDEX", "").lower() in ("1", "on", "true", "yes") else []
    for option in ("index-url", "extra-index-url", "find-links", "trusted-host"):
        values = variables.get(f"PIP_{option.upper().replace('-', '_')}", "").split()
        result += [f"--{option} {value}" for value in values]
    for line in lines:
        if line.startswith(("-i", "--index-url")):  # it replaces all earlier ones
            result = [earlier for earlier in result if not earlier.startswith(_INDEX_OPTIONS)]
        result.append(line)
    return [line for line in result if "--no-index" not in result or not line.startswith(_INDEX_OPTIONS)]
