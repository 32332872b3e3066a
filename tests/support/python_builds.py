"""conda-forge's Pythons, packed like those that uv downloads, for machines that reach only package indexes.

They test how a Python is chosen and installed, and not uv's own builds.
"""

import hashlib
import json
import platform
import shutil
import subprocess
import time
from pathlib import Path

from tests.support.machine import built_once

VERSIONS = {"3.14": "3.14.8", "3.15": "3.15.1"}
BUILD = time.strftime("%Y%m01")  # the date in the name of each archive; `status` warns of an old one
_UNUSED = ("compiler_compat", "conda-meta", "etc", "man", "sbin", "share", "ssl", "x86_64-conda*", "lib/*.a")
_UNUSED += ("lib/icu", "lib/t[ck]*", "lib/libt[ck]*", "lib/python3*/idlelib", "lib/python3*/site-packages/*")
_UNUSED += ("lib/python3*/config-*/*.a", "lib/python3*/pydoc_data", "lib/python3*/t[ku]*", "lib/python3*/test")
# uv's builds for x86_64 are compiled against glibc 2.19, so they lack these names.
_AS_OLD_AS_UVS = """
import fcntl, os
for name in ("F_OFD_GETLK", "F_OFD_SETLK", "copy_file_range", "getrandom", "memfd_create", "pidfd_open"):
    vars(fcntl).pop(name, None), vars(os).pop(name, None)
"""


def archive(version: str) -> Path:
    """Return the archive of a version with three parts."""

    def build(target: Path) -> None:
        prefix = target.with_name("python")
        # Programs keep this prefix wherever they are unpacked. With it, OpenSSL finds /etc/ssl.
        options = [f"--prefix={prefix}", "--relocate-prefix=/etc", "--always-copy", "--no-pyc", "--channel=conda-forge"]
        abi = "".join(version.split(".")[:2])
        subprocess.run(["micromamba", "create", "-y", "-q", *options, f"python={version}=*_cp{abi}"], check=True)
        for path in [path for pattern in _UNUSED for path in prefix.glob(pattern)]:
            subprocess.run(["rm", "-rf", path], check=True)
        for path in [
            path for path in prefix.rglob("*") if not path.exists() or not path.resolve().is_relative_to(prefix)
        ]:
            path.unlink()  # uv refuses such links
        for path in prefix.glob("lib/python3*/_sysconfig*"):
            path.write_text(path.read_text().replace("/etc/share/", "/usr/share/"))  # the time zones
        (next(prefix.glob("lib/python3.*/os.py")).parent / "sitecustomize.py").write_text(_AS_OLD_AS_UVS)
        pack = ["tar", "--create", "--use-compress-program=gzip -1", "--file", target, "python"]
        subprocess.run(pack, cwd=target.parent, check=True)

    return built_once(f"cpython-{version}+{BUILD}-{platform.machine()}.tar.gz", build)


def publish(directory: Path, *versions: str, seen_as: Path | None = None) -> Path:
    """Put archives into a directory, and return their list, for UV_PYTHON_DOWNLOADS_JSON_URL.

    `seen_as` is the path of that directory for the uv that downloads them.
    """
    directory.mkdir(parents=True, exist_ok=True)
    entries = {}
    for version in versions:
        source = archive(version)
        if not (directory / source.name).exists():
            shutil.copy(source, directory)
        url = ((seen_as or directory) / source.name).as_uri()
        entries |= entry(version, url, sha256=hashlib.sha256(source.read_bytes()).hexdigest())
    (directory / "pythons.json").write_text(json.dumps(entries))
    return directory / "pythons.json"


def entry(version: str, url: str, *, sha256: str | None = None, build: str | None = BUILD) -> dict[str, object]:
    """Return a part of uv's list."""
    major, minor, patch = map(int, version.split("."))
    values = {"name": "cpython", "major": major, "minor": minor, "patch": patch, "prerelease": "", "variant": None}
    values |= {"os": "linux", "libc": "gnu", "arch": {"family": platform.machine(), "variant": None}}
    values |= {"url": url, "sha256": sha256, "build": build}
    return {f"cpython-{version}-linux-{platform.machine()}-gnu": values}
