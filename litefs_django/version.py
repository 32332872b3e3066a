"""The version of this package."""

import os

# The build writes this file. importlib.metadata is slow to import, and may describe another copy of the package.
try:
    with open(os.path.join(os.path.dirname(__file__), "version.txt"), encoding="utf-8") as _file:
        __version__ = _file.read().strip()
except FileNotFoundError:
    __version__ = "0.1.0.dev0"  # fallback_version in pyproject.toml
