from __future__ import annotations

import sys

from litefs_django.deploy.on_machine.site_files.commands import main

if __name__ == "__main__":
    main(*sys.argv[1:])
