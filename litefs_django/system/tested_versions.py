"""The packages whose internals litefs_django uses (tests/unit/contracts/README.md), and how far they are tested."""

# The first version of each package that the tests do not run. Change tests/constraints.txt together with this table.
# A minor version counts as a major one before 1.0, and for packages whose minor versions change their internals.
FIRST_UNTESTED = {
    "asgiref": "4",
    "django": "6.2",
    "django-dbbackup": "6",
    "django-tasks-db": "0.14",
    "dns-lexicon": "3.29",
    "gunicorn": "28",
    "huey": "3.7",
    "prometheus-client": "0.28",
    "pysyncobj": "0.3.18",
    "pytest": "10",
    "uvicorn": "0.60",
    "uvicorn-worker": "0.5",
}


def untested_packages() -> dict[str, str]:
    """Return the version of each installed package that is too new for the tests. Pre-releases count, too."""
    # Servers import this module, but most never need these two in their memory.
    from importlib import metadata

    from packaging.version import InvalidVersion, Version

    untested = {}
    for name, limit in FIRST_UNTESTED.items():
        try:
            installed = metadata.version(name) or ""
            release = Version(installed).release
        except metadata.PackageNotFoundError, InvalidVersion, FileNotFoundError, KeyError:
            # The package is missing, or an interrupted installation has left no version.
            continue
        if release >= Version(limit).release:
            untested[name] = installed
    return untested
