"""Rollbacks and restores that end too early. LITEFS_TEST_SEED repeats the random moments of a run."""

import json
import os
import random
import re
import shlex
import time
from collections.abc import Iterator

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project, request, visitors
from tests.system.deploy.saved_site import FIRST, GO, MANAGE, MODELS, URLS, WAITING_OPERATION, page, primary, turn_on
from tests.system.deploy.test_first_year import passed_second

ROUNDS = int(os.environ.get("LITEFS_TEST_ROUNDS", "4"))
POWER_CUTS = ("none", "none", "primary", "replica")
# Stands for a large table: the way back takes some seconds.
SLOW = "import time\nMigration.operations.insert(0, migrations.RunPython(lambda *_: None, lambda *_: time.sleep(1)))"
VIEW = """
def rows(request):
    if request.method == "POST":
        Entry.objects.using("other").create(text=request.POST["text"])
    found = {alias: list(Entry.objects.using(alias).values()) for alias in ("default", "other")}
    return JsonResponse({"release": RELEASE, **found})
urlpatterns.append(path("rows/", csrf_exempt(rows)))
"""


@pytest.mark.exhaustive
def test_the_primary_dies_between_two_migrations(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    for name in ("stars", "credit"):
        deployed.append(MODELS, f"    {name} = models.IntegerField(default=0)")
        deployed.manage("makemigrations", f"--name={name}")
    deployed.append("guestbook/migrations/0002_stars.py", WAITING_OPERATION.replace("(wait,", "(lambda *_: None,"))
    deployed.next_release()
    deployed.deploy("--noinput")
    lost = primary(machines)
    others = [number for number in (1, 2, 3) if number != lost]
    with deployed.interrupted("rollback", "--accept-data-loss"):
        machines.wait_for(lost, "test -e /var/tmp/migrating")
        machines.cut_power(lost)
    machines.run(others[0], "systemctl restart litefs-site")
    for number in others:
        machines.wait_for(number, "test ! -e /run/litefs-deploy/token && grep -q ^held /run/litefs-site/server")
        machines.run(number, GO)
    assert "litefs_deploy rollback\n" in deployed.deploy("status", code=1)
    assert "An interrupted rollback may have unapplied migrations" in deployed.deploy("--noinput", code=1)
    output = deployed.deploy("rollback", "--noinput", "--accept-data-loss", code=1)  # a machine is down
    assert "Migrations to unapply: guestbook.0002_stars." in output
    assert re.search(f"as they were before are in \\S+ on web{lost}, or else", output)
    assert [page(machines, number)["release"] for number in others] == [1, 1]
    machines.boot(lost)
    machines.wait_for(lost, "grep -q ^held /run/litefs-site/server")
    assert deployed.deploy("rollback").endswith("Healthy.\n")
    assert [page(machines, lost)[key] for key in ("release", "entry")] == [1, f"web{lost}"]


@pytest.mark.exhaustive
def test_random_interruptions(project: Project, machines: Machines) -> None:
    seed = int(os.environ.get("LITEFS_TEST_SEED") or time.time())
    print("Seed:", seed)
    chance = random.Random(seed)
    cuts = shuffled_cuts(chance)
    machines.preinstall()
    machines.boot(1, 2, 3)
    project.append(
        "mysite/settings.py", 'DATABASES["other"] = {**DATABASES["default"], "NAME": BASE_DIR / "o.sqlite3"}'
    )
    project.append(URLS, VIEW)
    project.append("mysite/settings.py", 'LITEFS = {"ENABLED": False, "READS": ["/rows/"]}')  # for pinned machines
    project.deploy(*FIRST, "--backup=file:///shared", "--no-copy-data")
    project.append(MODELS, "    credit = models.IntegerField(default=0)")
    project.manage("makemigrations", "--name=credit")
    project.append("guestbook/migrations/0002_credit.py", SLOW)
    project.replace(URLS, 'create(text=request.POST["text"])', 'create(text=request.POST["text"], credit=500)')
    project.next_release()
    for number in range(ROUNDS):
        wait_until(lambda: is_backup_current(project), "the backup has continued", timeout=120)
        moment = passed_second()
        project.deploy("--noinput")
        paid = f"paid {number}"
        assert [request(machines, 1, path, text=paid)[0] for path in ("/", "/rows/")] == [200, 200]
        arguments = ["restore", moment] if number % 2 else ["rollback"]
        with visitors(machines, 1, 2, 3) as visits:
            interrupt(project, machines, arguments, next(cuts), chance)
            finish(project, machines, arguments, paid)
            if number % 2:  # a restore undoes the writes before it
                visits.saved[:] = [text for text in visits.saved if text not in visits.by_release[2]]


def is_backup_current(project: Project) -> bool:
    """After a power cut, the backup first waits for its former writer. Until then, no later moment can be restored."""
    delays = re.findall(r"The backup of .* is ([\d.]+) s behind", project.deploy("status"))
    return bool(delays) and all(float(delay) < 3 for delay in delays)


def shuffled_cuts(chance: random.Random) -> Iterator[str]:
    """Yield each kind of power cut in every four rounds."""
    while True:
        yield from chance.sample(POWER_CUTS, len(POWER_CUTS))


def interrupt(project: Project, machines: Machines, arguments: list[str], cut: str, chance: random.Random) -> None:
    """Kill the command, from the start of its hold until its end. Sometimes a machine loses power, too."""
    first = primary(machines)
    victim = {"none": None, "primary": first, "replica": first % 3 + 1}[cut]
    file = chance.choice(["/run/litefs-deploy/hold-reader", *["/srv/litefs-site/unswitched"] * 3])
    delay = chance.random()
    with project.interrupted(*arguments):
        machines.wait_for(first, f"test -e {file}")
        time.sleep(10 * delay)
        if victim:
            machines.cut_power(victim)
    print(f"Killed {10 * delay:.1f} s after {file}. Primary: {first}. Power cut: {victim}")
    if victim:
        machines.boot(victim)
    for number in (1, 2, 3):
        machines.wait_for(number, "test ! -e /run/litefs-deploy/token && test -s /run/litefs-site/server")


def finish(project: Project, machines: Machines, arguments: list[str], paid: str) -> None:
    """Check the state in between, follow the status, and check the end."""
    is_restore = arguments[0] == "restore"
    status, body = request(machines, 1, "/rows/")
    if status == 200:
        check(json.loads(body), paid, is_restore=is_restore)
    advice = re.search(r"Fix \(unfinished\): .*litefs_deploy (.*)", project.deploy("status", code=None))
    print(
        f"In between: release {json.loads(body)['release'] if status == 200 else None}, advice: {advice and advice[1]}"
    )
    if advice:
        assert shlex.split(advice[1]) == arguments
        project.deploy("--noinput", *arguments, code=None)  # a power cut can leave unreplicated transactions
    for number in (1, 2, 3):
        machines.ssh(number, f"{MANAGE} litefs_status --dismiss")
    wait_until(lambda: project.deploy("status", code=None).endswith("Healthy.\n"), "it is healthy", timeout=180)
    for number in (1, 2, 3):
        assert page(machines, number)["release"] == 1
        check(json.loads(request(machines, number, "/rows/")[1]), paid, is_restore=is_restore)
    query = f"SELECT DISTINCT credit FROM guestbook_entry WHERE text = '{paid}'"
    code = f"import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute({query!r}))"
    copies = "/var/lib/litefs-site/before_rollback/*/db.sqlite3 /var/lib/litefs-site/litefs/replaced/db.sqlite3-*"
    script = f"for file in {copies}; do python3 -c {shlex.quote(code)} $file; done"
    assert any("(500,)" in machines.ssh(number, script).stdout for number in (1, 2, 3)), "no copy has the credit"


def check(found: dict[str, list[dict[str, object]]], paid: str, *, is_restore: bool) -> None:
    """Both databases are in the state before the command, or both in the state after it."""
    credits = [[row.get("credit") for row in found[alias] if row["text"] == paid] for alias in ("default", "other")]
    after: list[object] = [] if is_restore else [None]
    assert credits == [[500] if found["release"] == 2 else after] * 2
