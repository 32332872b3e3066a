"""A signed repository that stands in for Caddy's own. The machines' /etc/hosts leads the real name to it.

Its package has the real program, as the tests build it. The units and maintainer scripts are those of Debian's package.
Like those in github.com/caddyserver/dist, they start Caddy, and restart it after an update.
"""

import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from litefs_django.deploy.machines.machine import SCRIPT
from tests.support.caddy import CADDY_VERSION, caddy_program
from tests.support.machine import built_once, wait_until

_URL = urlsplit(re.findall(r"^CADDY_REPOSITORY=(.*)", SCRIPT, re.MULTILINE)[0])
HOST = _URL.netloc

_KEYS = f"""
openssl req -x509 -nodes -days 36500 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=test \
    -addext subjectAltName=DNS:{HOST} -keyout server.key -out server.crt
mkdir -m 700 gpg
gpg --homedir gpg --batch --passphrase '' --quick-generate-key test rsa2048 sign never
gpgconf --homedir gpg --kill all
"""
_PACKAGE = """
mkdir -p root/DEBIAN root/etc/caddy root/lib/systemd/system root/usr/bin
cp "$0" root/usr/bin/caddy
cp /lib/systemd/system/caddy*.service root/lib/systemd/system
printf ':80\\nrespond 204\\n' > root/etc/caddy/Caddyfile
for name in conffiles postinst prerm postrm; do cp /var/lib/dpkg/info/caddy.$name root/DEBIAN/$name; done
printf '%s\\n' 'Package: caddy' "Version: $1" "Architecture: $(dpkg --print-architecture)" 'Maintainer: test' \
    'Description: Caddy' > root/DEBIAN/control
dpkg-deb -Znone --root-owner-group --build root caddy.deb
rm -r root
"""
_INDEX = """
index=dists/any-version/main/binary-$(dpkg --print-architecture)
mkdir -p pool "$index"
cp "$0" "pool/caddy_$1.deb"
apt-ftparchive packages pool > "$index/Packages"
"""
_SIGN = """
suite=deb/debian/dists/any-version
gpg --homedir "$0" --yes --clearsign --output $suite/InRelease $suite/Release
gpg --homedir "$0" --armor --export > gpg.key
gpgconf --homedir "$0" --kill all
"""
_CADDYFILE = """{{
    admin off
    auto_https off
}}
:443 {{
    tls {keys}/server.crt {keys}/server.key
    uri strip_prefix {path}
    file_server
}}
"""


def _shell(script: str, directory: Path, *arguments: str | Path) -> None:
    ended = subprocess.run(["sh", "-ec", script, *arguments], cwd=directory, capture_output=True, check=False)
    assert ended.returncode == 0, ended.stderr


def write_release(directory: Path, **fields: str) -> None:
    options = [f"--option=APT::FTPArchive::Release::{name}={value}" for name, value in fields.items()]
    (directory / "Release").write_bytes(
        subprocess.check_output(["apt-ftparchive", *options, "release", "."], cwd=directory)
    )


def _keys() -> Path:
    def build(directory: Path) -> None:
        directory.mkdir()
        _shell(_KEYS, directory)

    return built_once("caddy-keys", build)


def package(version: str = CADDY_VERSION, program: Path | None = None) -> Path:
    """Return a package that claims this version. Each version always has the same program."""

    def build(target: Path) -> None:
        _shell(_PACKAGE, target.parent, program or caddy_program(), version)
        target.with_name("caddy.deb").rename(target)

    return built_once(f"caddy-v{CADDY_VERSION}_{version}.deb", build)


def publish(repository: Path, file: Path) -> None:
    """Add a package, and sign the repository."""
    (repository / "deb/debian").mkdir(parents=True, exist_ok=True)
    _shell(_INDEX, repository / "deb/debian", file, file.stem.partition("_")[2])
    suite = repository / "deb/debian/dists/any-version"
    write_release(suite, Origin="cloudsmith/caddy/stable", Codename="any-version", Components="main")
    _shell(_SIGN, repository, _keys() / "gpg")


def built() -> Path:
    """Return a repository with `package()`. Do not change it."""
    return built_once(f"caddy-repository-{CADDY_VERSION}", lambda directory: publish(directory, package()))


def trust(root: Path) -> None:
    """Let a system trust the server, once it installs ca-certificates."""
    directory = root / "usr/local/share/ca-certificates"
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(_keys() / "server.crt", directory)


def serve(repository: Path, enter: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start the server. `enter` begins a command in a network of its own."""
    (repository / "Caddyfile").write_text(_CADDYFILE.format(keys=_keys(), path=_URL.path))
    log = repository / "log"
    with log.open("w") as output:
        command = [*enter, f"HOME={repository}", str(caddy_program()), "run"]
        process = subprocess.Popen(command, stderr=output)
    wait_until(lambda: "serving initial configuration" in log.read_text(), "it runs", context=log.read_text)
    return process
