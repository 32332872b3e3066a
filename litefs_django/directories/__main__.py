"""`python -m litefs_django.directories RUN_PATH MOUNTS`: the supervisor starts this to serve shared directories."""

import json
import os
import secrets
import sys
from pathlib import Path

from django.conf import settings

from litefs_django.cluster.peers import applications
from litefs_django.supervisor.supervisor_config import SupervisorConfig


def main(run_path: str, mounts: str) -> None:
    config = SupervisorConfig.read(Path(run_path, "node.json"))
    # The site's own settings and apps may use the directories, and need much memory.
    settings.configure(**json.loads(config.directory_settings), SECRET_KEY=secrets.token_hex(), USE_I18N=False)
    os.environ["PATH"] = config.search_path
    sys.modules["prometheus_client"] = None  # type: ignore[assignment]  # its metrics are those of the site's processes
    if config.https_identity is not None:
        applications.use_issued_identity(config.https_identity)
    from litefs_django.directories import process

    process.run([process.Mount(name, Path(path), *descriptors) for name, path, *descriptors in json.loads(mounts)])


if __name__ == "__main__":
    main(*sys.argv[1:])
