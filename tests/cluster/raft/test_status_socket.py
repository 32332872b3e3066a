import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.cluster import Cluster
from tests.support.requirements import require_program

_SERVE_AND_ASK = """
import subprocess, sys
from pathlib import Path
from litefs_django.deploy.on_machine.status_socket import SupervisorConfig, serve_status

serve_status(Path("socket"), SupervisorConfig.read(Path(sys.argv[1], "node.json")))
subprocess.check_call(["curl", "--silent", "--noproxy", "*", "--unix-socket", "socket", "localhost"])
assert "django" not in sys.modules
"""


def lasting_part(status: dict[str, Any]) -> object:
    keys = ("name", "here", "answers", "role", "candidate", "cluster_id", "version")
    nodes = [[node[key] for key in keys] for node in status["nodes"]]
    return list(status), nodes, status["lease"]["holder"], list(status["spaces"])


def test_the_answer_is_that_of_litefs_status(cluster: Cluster, tmp_path: Path) -> None:
    require_program("curl")
    node = cluster.replica
    answer = subprocess.check_output([sys.executable, "-c", _SERVE_AND_ASK, node.settings.run_path], cwd=tmp_path)
    printed = node.run_command("litefs_status", "--format=json").stdout
    assert lasting_part(json.loads(answer)) == lasting_part(json.loads(printed))
