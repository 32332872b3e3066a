"""Runs `SCRIPT ARGUMENTS` or `-m MODULE ARGUMENTS` as Python does, in the inherited isolation from its first line."""

from __future__ import annotations

import os
import runpy
import sys

from litefs_django.deploy.isolation.guard import enter
from litefs_django.deploy.isolation.rules import Isolation

if __name__ == "__main__":
    enter(Isolation.inherited())
    if sys.argv[1] == "-m":
        del sys.argv[:2]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        del sys.argv[0]
        script = os.path.abspath(sys.argv[0])
        sys.path.insert(0, os.path.dirname(script))
        runpy.run_path(script, run_name="__main__")
