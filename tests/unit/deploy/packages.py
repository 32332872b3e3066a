"""Empty packages, for uv and pip without a network."""

from importlib import metadata
from pathlib import Path
from zipfile import ZipFile

from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.python_build import PythonBuild

PYTHON = PythonBuild(version="3.14.1", build="20260101", uv="0.14.0", uv_hashes=["sha256:0"])
SERVERS = ("gunicorn", "uvicorn", "uvicorn_worker")


def wheel(
    directory: Path, name: str, version: object, *requirements: str, tag: str = "py3-none-any", more: str = ""
) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    path, info = directory / f"{name}-{version}-{tag}.whl", f"{name}-{version}.dist-info"
    fields = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{more}"
    with ZipFile(path, "w") as file:
        file.writestr(f"{info}/METADATA", fields + "".join(f"Requires-Dist: {each}\n" for each in requirements))
        file.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
        file.writestr(f"{info}/RECORD", "")
    return path


def offline_variables(directory: Path) -> dict[str, str]:
    """Write the packages that the tests' sites need, and return the variables with which a deploy finds only those."""
    versions = {needed.name: min(each.version for each in needed.specifier) for needed in own_package.requirements()}
    versions |= {name: metadata.version(name) for name in ("django", "gunicorn", "uv", "uvicorn", "uvicorn-worker")}
    versions["huey"] = "1"
    for name, version in versions.items():
        wheel(directory, name.replace("-", "_"), version)
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(directory), "UV_OFFLINE": "1", "UV_CACHE_DIR": f"{directory}-uv"}
