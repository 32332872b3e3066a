"""A machine's releases in a temporary directory, handled by the real machine.sh.

Stubs replace the programs that need root. tests/system/deploy/test_upgrade.py runs without them.
"""

import io
import json
import shlex
import shutil
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path

from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.on_machine.site_files.moving import digest
from litefs_django.deploy.on_machine.site_files.places import files_in
from tests.support.machine import wait_until

_PYTHON = shutil.which("/usr/bin/python3") or sys.executable  # the one that machine.sh uses
_STUBS = """
locked() { "${@:2}"; }
setpriv() { "$PYTHON" "${@:5}"; }
as_site() { "$@"; }
install() { local words=("${@/#litefs-site/$(id -g)}"); command install "${words[@]}"; }
chgrp() { :; }; chown() { :; }; sync() { :; }
node_name() { echo web1; }
copy_linked_static() { :; }; install_time_zones() { :; }; install_venv() { :; }
"""
# Inserts $0 between the functions of machine.sh and the call.
_READ_SCRIPT = r"""
LC_ALL=C; read -r size; read -r -N "$size" script
[[ $script =~ $'\n'INPUT_SIZE=[0-9]+$'\n'(.*) ]] || exit 1
call=${BASH_REMATCH[1]}
eval "${script::-${#call}}"; eval "$0"; eval "cat | $call"
"""


def write(directory: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


def read(directory: Path) -> dict[str, str]:
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


class Disk(Machine):
    def __init__(self, root: Path, state: Path) -> None:
        super().__init__(root.name, "nowhere", is_witness=False)
        self.root, self.state = root, state
        self.limit = ""  # a command of the shell
        for name in ("venvs", "published"):
            (root / name).mkdir(parents=True, exist_ok=True)
        state.mkdir(exist_ok=True)

    def command(self, *remote: str, options: tuple[str, ...] = ()) -> list[str]:
        paths = {"SITE": self.root, "STATE": self.state, "RUN": self.root / "run", "PYTHON": _PYTHON}
        paths["CONFIGS"] = paths["SHARED"] = self.root / "etc"
        paths["DEPLOY"] = self.root.with_name(f"{self.name}-deploy")
        variables = " ".join(f"{name}={shlex.quote(str(path))}" for name, path in paths.items())
        return ["bash", "-c", _READ_SCRIPT, f"{variables}{_STUBS}{self.limit}"]

    def install(self, id: str, files: Mapping[str, str] = {}, build: str = "", **fields: object) -> Path:
        """Return the release's directory site/. `fields` are those of release.json."""
        contents = {f"site/{name}": text for name, text in {"manage.py": "", **files}.items()}
        contents |= {"release.json": json.dumps(fields), "web1/Caddyfile": ""}
        contents |= {"run": '#!/bin/sh\ncd -P "${0%/*}/site" && exec "$@"', "build": f"#!/bin/sh -e\n{build}"}
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            for name, text in contents.items():
                entry = tarfile.TarInfo(name)
                entry.size, entry.mode = len(text), 0o755
                tar.addfile(entry, io.BytesIO(text.encode()))
        self.change_files("install_release", id, "v", data=archive.getvalue())
        return self.root / "releases" / id / "site"

    def install_old(
        self, id: str, files: Mapping[str, str] = {}, build: str = "", *, format: int = 13, **fields: object
    ) -> Path:
        """Install a writable release, as an earlier machine format has."""
        site = self.install(id, files, build, **fields)
        release = site.parent
        (release / "read_only").unlink()
        if format > 3:
            found = [*files_in(release, "site"), *files_in(release, "static")]
            (release / "files.json").write_text(json.dumps({name: digest(path) for name, path in found}))
        self.pass_time()
        return site

    def pass_time(self) -> None:
        """Return when the next file will be newer than all others."""
        clock = self.root / "clock"
        clock.write_text("tick")
        since = clock.stat().st_ctime_ns
        wait_until(lambda: clock.write_text("tick") and clock.stat().st_ctime_ns > since, "the clock has advanced")

    def written(self, id: str) -> list[str]:
        return list(json.loads(self.change_files("written_files", id)))

    def switch(self, current: str, previous: str = "none") -> str:
        for name, id in {"current": current, "previous": previous}.items():
            (self.root / name).unlink(missing_ok=True)
            (self.root / name).symlink_to(f"releases/{id}")
        return self.change_files("clean")
