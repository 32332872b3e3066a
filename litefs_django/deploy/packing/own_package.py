"""litefs_django and LiteFS for the machines. They get this computer's version, wherever it was installed from."""

import io
import json
import os
import platform
import sys
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from litefs_django.deploy.errors import DeployError
from litefs_django.litefs.install import binary, build
from litefs_django.system.errors import BinaryError
from litefs_django.system.paths import exists
from litefs_django.version import __version__

PACKAGE = Path(__file__).parents[2]
WHEEL_NAME = f"litefs_django-{__version__}-py3-none-any.whl"
_ONLY_HERE = ("python-dotenv", "uv")  # only the deploying computer runs them


def _installed() -> metadata.Distribution:
    try:
        return metadata.distribution("litefs-django")
    except metadata.PackageNotFoundError:
        raise DeployError("litefs_django is on the path, but not installed. Install it with uv or pip.") from None


def requirements() -> list[Requirement]:
    """Return what litefs_django requires on the machines, with all extras."""
    return [needed for needed in map(Requirement, _installed().requires or ()) if needed.name not in _ONLY_HERE]


def make_wheel() -> bytes:
    """Return a wheel of the installed package, without LiteFS. The same files give the same bytes."""
    installed = _installed()
    fields = f"Metadata-Version: 2.1\nName: litefs-django\nVersion: {__version__}\n"
    fields += "".join(f"Requires-Dist: {line}\n" for line in requirements())
    fields += "".join(f"Provides-Extra: {extra}\n" for extra in installed.metadata.get_all("Provides-Extra", ()))
    files = {
        path.relative_to(PACKAGE.parent).as_posix(): path.read_bytes()
        for path in sorted(filter(Path.is_file, PACKAGE.rglob("*")))
        if "__pycache__" not in path.parts and path.parent != binary.BUNDLED.parent
    }
    info = f"litefs_django-{__version__}.dist-info"
    files[f"{info}/METADATA"] = fields.encode()
    files[f"{info}/WHEEL"] = b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in (*files, f"{info}/RECORD")).encode()
    return _zip(files)


def make_site_files() -> bytes:
    """Return the package on_machine/site_files/ as a zip file that Python can run (see the module zipapp)."""
    name = Path("litefs_django/deploy/on_machine/site_files")
    source = PACKAGE.parent / name
    files = {"__main__.py": (source / "__main__.py").read_bytes()}
    # The real parent packages would import modules that the archive lacks.
    for parent in name.parents[:-1]:
        files[f"{parent}/__init__.py"] = b""
    for path in sorted(source.glob("*.py")):
        files[f"{name}/{path.name}"] = path.read_bytes()
    return _zip(files)


def project_metadata(root: Path) -> Iterator[tuple[str, str]]:
    """Yield the files through which an installed project finds its own version and entry points."""
    for installed in metadata.distributions():
        origin = json.loads(installed.read_text("direct_url.json") or "{}").get("url", "")
        if origin.rstrip("/") == root.as_uri():
            directory = f"{installed.name.replace('-', '_')}-{installed.version}.dist-info"
            fields = f"Metadata-Version: 2.1\nName: {installed.name}\nVersion: {installed.version}\n"
            yield f"{directory}/METADATA", fields
            yield f"{directory}/entry_points.txt", installed.read_text("entry_points.txt") or ""


def _zip(files: Mapping[str, bytes]) -> bytes:
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        for name, content in files.items():
            archive.writestr(zipfile.ZipInfo(name), content)  # a plain name would get the current time
    return data.getvalue()


def litefs_for(architecture: str) -> Path:
    """Return LiteFS for Linux on this processor ("x86_64"). Build it once if this computer has none."""
    if (sys.platform, platform.machine()) == ("linux", architecture):
        # A missing or wrong program is built below.
        with suppress(BinaryError):
            found = binary.find(None)
            binary.verify(found)
            return found
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "litefs_django"
    target = cache / f"litefs-{binary.VERSION}-linux-{architecture}"
    if not exists(target):
        cache.mkdir(parents=True, exist_ok=True)
        build.build(target, architecture=build.ARCHITECTURES[architecture])
    return target
