"""A container with a bare Debian and a copy of the sources. It uses this machine's network and package indexes."""

import ast
import os
import shutil
import subprocess
import sys
import uuid
from dataclasses import dataclass
from pathlib import Path

from litefs_django.litefs.install import build
from tests.support import python_builds
from tests.support.machine import ROOT
from tests.system.deploy.machines import bare_image, in_own_cgroups, make_fuse_device, run

SOURCES = "/home/user/my sources"
_PYTHONS = "/opt/pythons"
_USER_ID = 1000
_PROXIES = ("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
_APT_OPTIONS = ("Acquire::http", "Acquire::https", "Acquire::Check-Date", "Acquire::Check-Valid-Until")
_PIP_OPTIONS = ("index-url", "extra-index-url", "trusted-host", "proxy", "timeout", "default-timeout")
_GO_VARIABLES = ("GOPROXY", "GOSUMDB")
_OWN_CERTIFICATES = "usr/local/share/ca-certificates"
# Without a tmpfs for its temporary files, systemd-nspawn ends each command with a warning.
_WITH_TMPFS = 'mount --mkdir -t tmpfs none /run/systemd/nspawn; exec systemd-nspawn "$@"'
_NSPAWN = ("unshare", "--mount", "sh", "-ec", _WITH_TMPFS, "sh")


@dataclass(frozen=True)
class Result:
    code: int
    output: str


class BareDebian:
    """It has root, and `user`, who owns the sources and may use sudo. Nothing runs between two commands."""

    def __init__(self, directory: Path, debian: int) -> None:
        self.root = directory / "root"
        self.sources = self.path(SOURCES)
        self.fuse: Path | None = directory / "fuse"
        self.options: list[str] = []  # of systemd-nspawn
        run("cp", "--archive", bare_image(debian), self.root)
        make_fuse_device(directory / "fuse")
        self._copy_sources()
        self._add_user()
        self._variables = self._use_own_indexes() | self._offer_python()

    def path(self, path: str) -> Path:
        return self.root / path.removeprefix("/")

    def _copy_sources(self) -> None:
        """Copy what a source archive would have, with the changes that are not committed."""
        names = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT).split("\0")
        for name in names:
            if (ROOT / name).is_file():
                (self.sources / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.sources / name)

    def _add_user(self) -> None:
        # A bare Debian 13 has no useradd.
        with self.path("/etc/passwd").open("a") as users:
            users.write(f"user:*:{_USER_ID}:100::/home/user:/bin/sh\n")
        run("chown", "--recursive", str(_USER_ID), self.sources.parent)
        self.path("/etc/sudoers.d/user").write_text("user ALL=(ALL) NOPASSWD: ALL\n")

    def _use_own_indexes(self) -> dict[str, str]:
        """Configure apt as on this machine. Return the variables that do the same for pip and Go."""
        shutil.copy("/etc/hosts", self.path("/etc/hosts"))
        apt_options = run("apt-config", "dump", *_APT_OPTIONS)
        # dpkg's syncs would slow down the tests that run beside this one.
        self.path("/etc/apt/apt.conf.d/tests").write_text(f'{apt_options}DPkg::Options:: "--force-unsafe-io";\n')
        if Path("/", _OWN_CERTIFICATES).is_dir():
            # They take effect once ca-certificates is installed.
            shutil.copytree(Path("/", _OWN_CERTIFICATES), self.root / _OWN_CERTIFICATES, dirs_exist_ok=True)
        variables = {name: os.environ[name] for name in _PROXIES if name in os.environ}
        variables |= {name: _go_setting(name) for name in _GO_VARIABLES}
        pip = _pip_settings()
        variables |= {f"PIP_{name.upper().replace('-', '_')}": pip[name] for name in _PIP_OPTIONS if name in pip}
        if "cert" in pip:
            shutil.copy(pip["cert"], self.path("/etc/pip.pem"))
            variables["PIP_CERT"] = "/etc/pip.pem"
        return variables

    def _offer_python(self) -> dict[str, str]:
        """Return the variable with which uv installs conda-forge's Python. Its own builds are in no package index."""
        version = python_builds.VERSIONS[(ROOT / ".python-version").read_text().strip()]
        downloads = python_builds.publish(self.path(_PYTHONS), version, seen_as=Path(_PYTHONS))
        return {"UV_PYTHON_DOWNLOADS_JSON_URL": f"{_PYTHONS}/{downloads.name}"}

    def share_go_caches(self) -> None:
        """Let root's build of LiteFS use what this machine has downloaded and compiled."""
        for name in ("GOCACHE", "GOMODCACHE"):
            cache = Path(_go_setting(name))
            cache.mkdir(parents=True, exist_ok=True)
            self.options.append(f"--bind={cache}:/var/cache/{name}")
            self._variables[name] = f"/var/cache/{name}"

    def install_python(self, minor: str) -> None:
        """Put this version of Python on PATH."""
        run("tar", "--extract", "--file", python_builds.archive(python_builds.VERSIONS[minor]), cwd=self.path("/opt"))
        self.path(f"/usr/local/bin/python{minor}").symlink_to(f"/opt/python/bin/python{minor}")
        # As an installer does. The user cannot store bytecode here, so each process would compile the library.
        run("chroot", self.root, f"python{minor}", "-m", "compileall", "-q", "-j0", f"/opt/python/lib/python{minor}")

    def remove_sudo(self) -> None:
        self.path("/usr/bin/sudo").unlink()

    def packages(self) -> set[str]:
        return set(run("chroot", self.root, "dpkg-query", "--show", "--showformat=${Package}\n").split())

    def run(self, command: str, *, user: str) -> Result:
        """Run a command in the sources, without input. Print its output, too."""
        name = f"litefs-test-{uuid.uuid4().hex[:12]}"
        options = [f"--machine={name}", f"--directory={self.root}", f"--user={user}", f"--chdir={SOURCES}"]
        options += ["--quiet", "--register=no", "--keep-unit", "--as-pid2", "--console=pipe", "--link-journal=no"]
        options += ["--resolv-conf=replace-host", "--timezone=off", "--hostname=localhost"]
        # Real machines have Landlock, which systemd-nspawn 252 hides.
        options += ["--system-call-filter=landlock_create_ruleset landlock_add_rule landlock_restrict_self"]
        options += [f"--setenv={variable}={value}" for variable, value in self._variables.items()]
        if self.fuse:
            options.append(f"--bind={self.fuse}:/dev/fuse")
        print(f"{user}$ {command}", flush=True)
        lines = []
        with in_own_cgroups(name) as in_cgroups:
            process = subprocess.Popen(
                [*in_cgroups, *_NSPAWN, *options, *self.options, "sh", "-c", command],
                env=os.environ | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            assert process.stdout is not None
            with process.stdout:
                for line in process.stdout:
                    print(line, end="", flush=True)
                    lines.append(line)
            return Result(process.wait(), "".join(lines))


def _go_setting(name: str) -> str:
    environment = build.go_environment("amd64")
    return run(build.find_go(environment), "env", name, env=environment).strip()


def _pip_settings() -> dict[str, str]:
    """Return pip's options. Those of the environment replace those of its files."""
    lines = run(sys.executable, "-m", "pip", "config", "list").splitlines()
    settings = {}
    for section in ("global.", "install.", ":env:."):
        for line in lines:
            if line.startswith(section):
                name, _, value = line.removeprefix(section).partition("=")
                settings[name] = ast.literal_eval(value)
    return settings
