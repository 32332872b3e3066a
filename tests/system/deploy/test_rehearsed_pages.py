"""A release with a broken admin reaches no visitor, whatever the deploy migrates."""

import re

import pytest

from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project

URLS = "mysite/urls.py"
BROKEN = "admin.site.get_app_list = lambda request: [1 / 0] if request.user.is_staff else []"
FAULT = f"For a superuser, https://{DOMAIN}/admin/ has the status 500."
ADD_GROUP = "--command=from django.contrib.auth.models import Group; Group.objects.create(name='{}')"
LIST_GROUPS = "--command=from django.contrib.auth.models import Group; print(*Group.objects.order_by('name'))"
FILL = """--command=from django.db import connection
connection.cursor().execute(
    "CREATE TABLE large AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200000) "
    "SELECT randomblob(1000) FROM n"
)"""


def time_trial(project: Project) -> str:
    project.append(URLS, "# another release")
    output = project.deploy("--noinput")
    assert "not tried" not in output
    return str(re.findall("Trying the release.*", output)[0])


@pytest.mark.exhaustive
def test_a_broken_admin(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    project.manage("migrate")
    project.manage("shell", ADD_GROUP.format("first"))
    project.append(URLS, BROKEN)
    output = project.deploy(DOMAIN, "root@10.0.0.1", "--copy-data", code=1)
    assert FAULT in output
    assert "ZeroDivisionError" in output
    assert "starting the servers" not in output

    project.replace(URLS, BROKEN, "")
    project.manage("shell", ADD_GROUP.format("second"))
    assert "Healthy." in project.deploy(DOMAIN, "root@10.0.0.1", "--copy-data")
    assert "first second" in project.deploy("manage", "shell", LIST_GROUPS)
    users = "--command=from django.contrib.auth.models import User; print('users:', User.objects.count())"
    assert "users: 0" in project.deploy("manage", "shell", users)
    print("Small:", time_trial(project))

    project.deploy("manage", "shell", FILL)
    print("200 MB:", time_trial(project))
    project.append(URLS, BROKEN)
    output = project.deploy("--noinput", code=1)
    assert FAULT in output
    assert "No machine was switched." in output
    project.append("litefs_settings.py", 'SILENCED_SYSTEM_CHECKS = ["litefs_django.E126"]')
    print("Without the admin:", time_trial(project))
