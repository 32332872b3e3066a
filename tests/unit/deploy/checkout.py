"""A project from startproject, and litefs_deploy up to the point at which it would change a machine.

A script stands in for ssh. It connects to nothing, and describes one machine.
"""

import os
import re
import subprocess
import sys
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

from django.core.management import call_command

from tests.support.fork_server import FORKED
from tests.unit.deploy.packages import offline_variables

FIRST = ("site.test", "root@127.0.0.1", "--balancer")
VERBOSE = "--verbosity=2"  # a dry run prints the files
_FACTS = """os=debian 13
os_family=debian
architecture=x86_64
systemd=yes
fuse=yes
service=inactive
""" + "".join(f"{name}=\n" for name in ("listeners", "domains", "hosts", "current", "generation", "server"))
_SSH = """#!/bin/bash
[ "$1" != -G ] || exec echo hostname 127.0.0.1
cd "$(dirname "$0")"
echo "$*" >> calls
ZONES=$PWD
read -r size
LC_ALL=C read -r -N "$size" script
case $(tail -n 2 <<< "$script") in
    facts*) cat facts ;;
    hold_lock*) echo lock taken; cat > /dev/null ;;
    release_file*) echo '{"id": "a", "venv": "", "fingerprint": "", "nodes": ["web1"], "packages": [], "workers": [],
        "domain": "site.test", "check_path": "/"}' ;;
    run*inspect*) echo '{"installed": []}' ;;
    explain_times*) eval "$(sed -n '/^content()/,/^}/p; /^explain_times()/,/^}/p; /^explain_times /p' <<< "$script")" ;;
    locked*) echo The deploy would begin here. >&2; exit 1 ;;
esac
"""


@dataclass(frozen=True)
class Result:
    stdout: str
    stderr: str

    @property
    def refusal(self) -> str:
        return self.stderr.partition("CommandError: ")[2]

    @property
    def errors(self) -> set[str]:
        return set(re.findall(r"^\(litefs_django\.(\w+)\)", self.refusal, re.MULTILINE))

    @property
    def warnings(self) -> set[str]:
        return set(re.findall(r"^Warning: \(litefs_django\.(\w+)\)", self.stdout, re.MULTILINE))

    @property
    def has_begun(self) -> bool:
        return "The deploy would begin here." in self.refusal

    def file(self, name: str) -> str:
        """Return a file that a verbose dry run has printed."""
        return self.stdout.partition(f"==> {name} <==\n")[2].partition("\n==> ")[0].partition("\nWarning: ")[0]


class Checkout:
    def __init__(self, directory: Path) -> None:
        self.path, self.machine = directory / "shop", directory / "machine"
        self.path.mkdir()
        call_command("startproject", "shop", str(self.path))
        subprocess.run(["git", "init", "--quiet", "--template=", self.path], check=True)
        self.add(
            {"requirements.txt": "django", ".gitignore": ".env*", "../machine/ssh": _SSH, "../machine/facts": _FACTS}
        )
        self.add({"shop/settings.py": 'import os\nINSTALLED_APPS += ["litefs_django", "shop"]'})
        self.add({"shop/settings.py": 'SILENCED_SYSTEM_CHECKS = ["litefs_django.E126"]'})  # a visit takes a second
        (self.machine / "ssh").chmod(0o755)
        self._index = offline_variables(directory / "index")

    def add(self, files: dict[str, str]) -> None:
        """Append to these files."""
        for name, text in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            with (self.path / name).open("a") as file:
                file.write(f"{dedent(text)}\n")

    def pretend_deployed(self, environment: str = "") -> None:
        facts = "NODE=web1\nSECRET_KEY=k\nLITEFS_SECRET=s\ndomains=site.test\ncurrent=a\ngeneration=1"
        self.add({"../machine/facts": f"{facts}\nenvironment={b64encode(environment.encode()).decode()}"})

    def manage(self, *arguments: str, answers: str = "", **variables: str) -> Result:
        environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
        environment |= {"PATH": f"{self.machine}:{os.environ['PATH']}", **FORKED, **self._index, **variables}
        command = [sys.executable, "manage.py", *arguments]
        ended = subprocess.run(command, cwd=self.path, env=environment, input=answers, capture_output=True, text=True)
        result = Result(ended.stdout, ended.stderr)
        assert bool(ended.returncode) == bool(result.refusal), ended.stderr
        return result

    def deploy(self, *arguments: str, answers: str = "", **variables: str) -> Result:
        return self.manage("litefs_deploy", *arguments, answers=answers, **variables)

    def follow(self, result: Result) -> None:
        """Write the lines that a refusal suggests."""
        for line in re.findall(r"^\t    (.*)", result.refusal, re.MULTILINE):
            is_variable = re.match(r"\w+=", line)
            self.add({".env.production": line.replace("...", "1")} if is_variable else {"litefs_settings.py": line})

    def printed_on_machine(self, code: str, **variables: str) -> str:
        """Run code with the machines' settings, on plain SQLite files."""
        variables |= {"SECRET_KEY": "generated", "LITEFS_SECRET": "s" * 50, "NODE": "web1"}
        variables |= {"LITEFS_OFFLINE_PATH": str(self.machine), "LITEFS_STATIC_ROOT": str(self.machine)}
        variables["DJANGO_SETTINGS_MODULE"] = "litefs_django.deploy.on_machine.offline_settings"
        code = f"from django.conf import settings\n{dedent(code)}"
        return self.manage("shell", "--verbosity=0", f"--command={code}", **variables).stdout.strip()
