"""Runs a worker's command line in the node's isolation. Start this module with ISOLATED_PYTHON."""

import os
import re
import shutil
import sys

from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON


def main(program: str, *arguments: str) -> None:
    """Replace this process by the program. Only Python with a script or with -m starts in ISOLATED_PYTHON.

    Python's part of the isolation ends with exec. Any other program enters it again when it loads the settings.
    """
    if re.fullmatch(r"python[\d.]*", program):
        has_options = not arguments or (arguments[0].startswith("-") and arguments[0] != "-m")
        command = [sys.executable] if has_options else list(ISOLATED_PYTHON)
    elif path := shutil.which(program):
        command = [path]
    else:
        sys.exit(f'LITEFS_DEPLOY["WORKERS"]: this computer has no program {program!r}.')
    os.execv(command[0], [*command, *arguments])


if __name__ == "__main__":
    main(*sys.argv[1:])
