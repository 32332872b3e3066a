"""A deploy loads the site a dozen times, so each needless import counts."""

import subprocess
import sys

import pytest

_RUN_TASK = """
import gc, sys
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(INSTALLED_APPS=["litefs_django"])
execute_from_command_line(["manage.py", "litefs_deploy", "--task=check_alerts"])
import litefs_django.forwarding.flow_runner
assert gc.get_freeze_count() > 10_000
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_task_and_a_server_import_neither_the_deploy_nor_raft() -> None:
    modules = subprocess.check_output([sys.executable, "-c", _RUN_TASK], input="{}", text=True).split()
    assert "litefs_django.deploy.on_machine.tasks" in modules
    needless = {"litefs_django.deploy.machines", "litefs_django.cluster.raft.lease_status", "django.test"}
    needless |= {"dotenv", "uv"}  # the machines lack them
    assert needless.intersection(modules) == set()
