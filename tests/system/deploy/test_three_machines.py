"""Deploys and failures on three machines, while visitors write over HTTPS."""

import json
import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from litefs_django.jobs.cron_claims import MAX_SKEW
from tests.support.machine import ROOT, wait_until
from tests.system.deploy.crowd import Crowd
from tests.system.deploy.machines import Machines, address
from tests.system.deploy.project import (
    DOMAIN,
    Project,
    alert_variables,
    count_certificates,
    received,
    request,
    visitors,
)
from tests.system.deploy.saved_site import (
    BROKEN_EXPORT,
    FIRST,
    GO,
    MODELS,
    SECRET,
    URLS,
    WAITING_OPERATION,
    add_data_and_secrets,
    deploy_first,
    node_process,
    page,
    primary,
    texts,
    turn_on,
    wait_for_problems,
)

SCHEDULE = {"""shell --command 'open("/var/tmp/works")'""": "2099-01-01"}
COUNT_SERVERS = "journalctl --sync; journalctl --unit=litefs-site | grep --count 'Starting gunicorn'"
CACHES = {"default": {"BACKEND": "litefs_django.cache.DatabaseCache", "LOCATION": "cache"}}
REPORT = """
import time
from django.db import transaction

@transaction.atomic
def report(request):
    count = Entry.objects.count()
    time.sleep(0.2)
    return JsonResponse([count, Entry.objects.count()], safe=False)

urlpatterns.append(path("report/", report))
"""
RELEASE_IN_READS = """
from litefs_django.decorators import reads

urlpatterns.append(path("release/", reads(lambda request: JsonResponse([RELEASE, Entry.objects.exists()], safe=False))))
"""


def run_scheduled(machines: Machines, number: int) -> bool:
    return machines.ssh(number, "cd /etc/systemd/system; systemctl start *-scheduled-*.service").returncode == 0


def count_timers(machines: Machines, number: int) -> int:
    return len(machines.run(number, "systemctl list-timers --no-legend 'litefs-site-*'").splitlines())


@contextmanager
def undisturbed(machines: Machines) -> Iterator[None]:
    """Check that no request fails during the block, that the primary stays, and that the owner gets no alert."""
    first = primary(machines)
    with visitors(machines, 1, 2, 3) as visits:
        yield
    assert visits.failures == []
    assert primary(machines) == first
    assert received(machines, "hunter2") == ""


@pytest.mark.exhaustive
def test_new_code_and_reports(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    lose_a_certificate(machines)
    with undisturbed(machines):
        deploy_code(deployed, machines)
    report_failures(deployed, machines)


def test_migration_and_interrupted_rollback(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    with undisturbed(machines):
        deployed.append(URLS, BROKEN_EXPORT + RELEASE_IN_READS)
        deploy_migration(deployed, machines)
        check_web_server(machines)
        check_other_users(machines)
        interrupt_rollback(deployed, machines)


def check_web_server(machines: Machines) -> None:
    """The first machine has received its Caddy from the deploy. test_web_server.py has more."""
    assert "IncompleteRead" in request(machines, 1, "/export/")[1]
    assert "ct count over" in machines.run(1, "nft list table inet litefs_connections")


def check_other_users(machines: Machines) -> None:
    """After a boot and a flush of the rules, other users reach no local port or socket of the node."""
    machines.run(2, "systemctl restart nftables")
    listeners = machines.run(2, "ss -Hltnp src 127.0.0.0/8")
    assert '"litefs"' in listeners
    for line in listeners.splitlines():
        connect = f"bash -c ': < /dev/tcp/{line.split()[3].replace(':', '/')}'"
        assert "Connection refused" in machines.ssh(2, f"sudo -u caddy {connect}").stdout, line
        assert machines.ssh(2, f"sudo -u litefs-site {connect}").returncode == 0, line
    sockets = machines.run(2, "find /run/litefs-site* /var/lib/caddy -type s").split()
    assert {"/run/litefs-site/litefs/lease", "/var/lib/caddy/admin.socket"} < set(sockets)
    reachable = {
        user: machines.ssh(2, f"sudo -u {user} find {' '.join(sockets)} -writable 2> /dev/null").stdout.split()
        for user in ("nobody", "caddy")
    }
    assert reachable == {"nobody": [], "caddy": ["/run/litefs-site.socket", "/var/lib/caddy/admin.socket"]}


@pytest.mark.exhaustive
@pytest.mark.parametrize("returns", [False, True], ids=["dead", "returned"])
def test_replacing_the_primary(deployed: Project, machines: Machines, returns: bool) -> None:
    turn_on(machines)
    lost = primary(machines)
    others = [number for number in (1, 2, 3) if number != lost]
    processes = [node_process(machines, number) for number in others]
    servers = machines.run(lost, COUNT_SERVERS)
    with visitors(machines, *others) as visits:
        machines.cut_power(lost)
        visits.wait_for_more()
        if returns:
            miss_a_deploy(deployed, machines, lost, servers)
        machines.boot(4)
        machines.set_hosts({DOMAIN: [*others, 4]})
        deployed.replace("litefs_settings.py", address(lost), address(4))
        if returns:
            assert "Turn the old machine off first" in deployed.deploy("replace", f"web{lost}", code=1)
            machines.cut_power(lost)
        deployed.append("litefs_settings.py", 'LITEFS_DEPLOY["WORKERS"] = ["sleep 1d"]')
        release = page(machines, others[0])["release"]
        deployed.next_release()
        deployed.write(".env.production", "API_KEY=not-deployed\n")
        assert deployed.deploy("replace", f"web{lost}").endswith("Healthy.\n")
        found = page(machines, 4)
        assert (found["entry"], found["release"], found["secret"]) == (f"web{lost}", release, SECRET)
        assert request(machines, 4, text="new")[0] == 200
        assert machines.run(4, "/srv/litefs-site/current/run cat media/a.txt") == "an upload"
    # These were running when the primary lost power: at most one of each visitor who writes.
    assert [failure[:2] for failure in visits.failures if "may or may not have been saved" not in failure[2]] == []
    assert len(visits.failures) <= len(others)
    assert [node_process(machines, number) for number in others] == processes
    assert count_certificates(machines) == 0


@contextmanager
def readers(machines: Machines) -> Iterator[None]:
    """Let eight visitors on each machine request a page without a pause. Their reads overlap."""
    stop = threading.Event()

    def read(number: int) -> None:
        while not stop.is_set():
            status, _ = request(machines, number, "/report/")
            stop.wait(0 if status == 200 else 1)

    with ThreadPoolExecutor(24) as threads:
        reading = [threads.submit(read, number) for number in 8 * (1, 2, 3)]
        try:
            yield
        finally:
            stop.set()
    for each in reading:
        each.result()


@pytest.mark.exhaustive
def test_deploy_and_power_cuts_beside_readers(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    deployed.append(URLS, REPORT)
    deployed.append("mysite/settings.py", 'LITEFS["READS"] = ["/report/"]')
    deployed.deploy()
    with readers(machines):
        with visitors(machines, 1, 2, 3) as visits:
            # A new secret restarts each node, so the primary changes.
            deployed.write(".env.production", f"API_KEY=second\n{alert_variables('second')}")
            assert deployed.deploy().count("Restarting") == 3
        assert visits.failures == []
        for number in (1, 2, 3):
            assert "No other node receives writes" not in machines.run(number, "journalctl --boot --unit=litefs-site")

        lost = primary(machines)
        first, second = (number for number in (1, 2, 3) if number != lost)
        with visitors(machines, first, second) as visits:
            for number in (1, 2, 3):
                machines.cut_power(number)
            machines.boot(first)
            wait_until(lambda: request(machines, first, "/report/")[0] == 200, "it serves READS without a majority")
            machines.boot(second)
            wait_until(lambda: request(machines, second, text="again")[0] == 200, "two machines take writes")


@pytest.mark.exhaustive
def test_deploys_after_a_failed_command(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    deployed.append("litefs_settings.py", f'LITEFS_DEPLOY["SCHEDULE"] = {SCHEDULE!r}')
    deployed.deploy()
    first = primary(machines)
    assert not run_scheduled(machines, first)
    with visitors(machines, 1, 2, 3) as visits:
        deploy_more_migrations(deployed, machines)
        deploy_without_stylesheet(deployed)
    assert visits.failures == []
    assert primary(machines) == first
    alerts = wait_until(lambda: received(machines, "hunter2"), "the alert has arrived", timeout=180)
    assert all("scheduled command" in message and DOMAIN in message for message in alerts.splitlines())


@pytest.mark.exhaustive
def test_interruptions_and_a_new_secret(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1, 2, 3)
    add_data_and_secrets(project)
    interrupt_first(project)
    deploy_first(project, machines)
    with visitors(machines, 1, 2, 3) as visits:
        deploy_secret(project, machines)
        deploy_with_interruption(project, machines)
    assert visits.failures == []


def interrupt_first(project: Project) -> None:
    """Leave a migrated database and no server. So in the next trial, replicas cannot forward the page, which writes."""
    write = "if 'LITEFS_TRIAL' in os.environ: Entry.objects.filter(pk=1).update(text='local')"
    project.replace(URLS, "    last =", f"    {write}\n    last =")
    with project.start("litefs_deploy", *FIRST, "--copy-data") as process:
        assert process.stdout is not None
        output = ""
        while not output.endswith("Migrating, and"):
            character = process.stdout.read(1)
            assert character, output
            output += character
        process.kill()


def lose_a_certificate(machines: Machines) -> None:
    """The first order fails. The timer's service orders again, and another machine passes the challenge on."""
    machines.run(3, "systemctl is-active litefs-certificates.timer; systemctl start litefs-certificates")
    machines.set_hosts({DOMAIN: [1]})
    reject = "nft 'add table ip t; add chain ip t c { type filter hook output priority 0; tcp dport 14000 reject; }'"
    # After a reload, Caddy would still have the certificate in memory.
    machines.run(3, f"{reject}; rm -r /var/lib/caddy/.local/share/caddy/certificates; systemctl restart caddy")
    script = f"{(ROOT / 'litefs_django/deploy/as_root/machine.sh').read_text()}\ncertificate_errors {DOMAIN}"
    wait_until(lambda: "connection refused" in machines.run(3, "bash", input=script), "the journal has the reason")
    machines.run(3, "nft delete table ip t; systemctl start litefs-certificates; test -s /etc/litefs-site/orders")
    wait_until(lambda: request(machines, 3)[0] == 200, "it has a certificate")
    machines.set_hosts({DOMAIN: [1, 2, 3]})


def deploy_code(project: Project, machines: Machines) -> None:
    processes = [node_process(machines, number) for number in (1, 2, 3)]
    assert "Switching" not in project.deploy()
    (project.path / "guestbook/static/first.css").rename(project.path / "guestbook/static/second.css")
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = True')
    project.append("litefs_settings.py", f'LITEFS_DEPLOY["SCHEDULE"] = {SCHEDULE!r}')
    project.append("litefs_settings.py", f"CACHES = {CACHES!r}")
    release = project.next_release()
    output = project.deploy()
    assert "runs next on Thu 2099-01-01 00:00 UTC." in output
    assert "(litefs_django.W115)" in output  # as in the first deploy
    assert count_timers(machines, 2) == 1
    assert [page(machines, number)["release"] for number in (1, 2, 3)] == [release] * 3
    assert [request(machines, number, "/media/a.txt") for number in (1, 2, 3)] == [(200, "an upload")] * 3
    assert [request(machines, 1, f"/static/{name}.css")[0] for name in ("first", "second", "third")] == [200, 200, 404]
    assert [node_process(machines, number) for number in (1, 2, 3)] == processes

    assert "Healthy." in project.deploy("status")
    assert {f"web{number}" for number in (1, 2, 3)} <= set(project.deploy("logs").split())
    shell = ("manage", "shell", "--no-imports", "--interface=python")
    code = "import litefs_django as l, django.core.cache as c; print(l.is_primary(), c.cache.add('a', 1)); exit(7)"
    assert project.deploy(*shell, answers=code, code=7) == f"Site: {DOMAIN} (litefs_settings.py)\nTrue True\n"


def deploy_secret(project: Project, machines: Machines) -> None:
    project.write(".env.production", f"API_KEY=second\n{alert_variables('second')}")
    assert project.deploy().count("Restarting") == 3
    assert page(machines, 1)["secret"] == "second"
    wait_until(lambda: received(machines, "beat/second"), "the heartbeat has its new URL")


@contextmanager
def pings(machines: Machines) -> Iterator[None]:
    """Request a GET view that writes during the block. Check that each request has succeeded, and has run once."""
    with Crowd(machines, timeout=100) as crowd, crowd.arriving(1, "/ping/", 1, 2, 3) as visits:
        yield
    print(f"{len(visits)} GET requests that write, the longest took {max(it.seconds for it in visits):.1f} s\n")
    assert [visit for visit in visits if visit.status != 200] == []
    assert texts(machines, 1).count("ping") == len(visits)


def deploy_migration(project: Project, machines: Machines) -> None:
    """The running release has no READS."""
    project.append(MODELS, "    stars = models.IntegerField(default=3)")
    project.manage("makemigrations", "--name=stars")
    release = project.next_release()
    project.append("guestbook/migrations/0002_stars.py", WAITING_OPERATION)
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["SCHEDULE"]["clearsessions"] = "2099-01-01"')
    assert "Migrations: guestbook.0002_stars.\n  Requests: wait" in project.deploy("--dry-run")
    with pings(machines), ThreadPoolExecutor() as threads:
        deploy = threads.submit(project.deploy)
        first = primary(machines)
        try:
            while machines.ssh(first, "sleep 1; test -e /var/tmp/migrating").returncode:
                assert not deploy.done(), deploy.result()
            waiting = [threads.submit(request, machines, first, text=text) for text in ("has waited", None)]
            for number in (1, 2, 3):
                assert request(machines, number, "/static/first.css") == (200, "first")
                assert request(machines, number, "/litefs/serving")[0] == 200
                machines.run(number, "test ! -e /var/lib/litefs-site/reader_copy -a ! -e /run/litefs-site/mount.socket")
            assert not any(each.done() for each in waiting)
            assert "loaded" in machines.run(first, "cat /run/litefs-site/pause-*")  # the new server
            assert count_timers(machines, first) == 0
        finally:
            machines.run(first, GO)
    assert [json.loads(each.result()[1])["release"] for each in waiting] == [release] * 2
    assert "Only static files are served meanwhile." in deploy.result()
    assert "no read-only server" not in deploy.result()
    assert "a rollback" not in deploy.result()
    assert count_timers(machines, first) == 1


def interrupt_rollback(project: Project, machines: Machines) -> None:
    """The computer vanishes while the primary unapplies. All machines switch without it.

    The running release has a view with @reads, so readers answer that one.
    """
    first = primary(machines)
    plan = project.deploy("rollback", "--dry-run")
    assert "Migrations to unapply: guestbook.0002_stars." in plan
    assert "the views in READS are served" in plan
    with project.interrupted("rollback", "--accept-data-loss"):
        machines.wait_for(first, "test -e /var/tmp/migrating")
    with ThreadPoolExecutor() as threads:
        try:
            ping = threads.submit(request, machines, first, "/ping/")
            assert [request(machines, number, "/release/") for number in (1, 2, 3)] == [(200, "[2, true]")] * 3
            assert not ping.done()
        finally:
            machines.run(first, GO)
    assert ping.result()[0] == 200
    for number in (1, 2, 3):
        machines.wait_for(number, "grep -q ^serving /run/litefs-site/server")
        assert page(machines, number)["release"] == 1
    wait_for_problems(machines, first, "unfinished")
    output = project.deploy("rollback")
    assert "unapply" not in output
    assert output.endswith("Healthy.\n")


def deploy_despite_failed_command(project: Project, answers: str = "") -> str:
    output = project.deploy(answers=answers, code=1)
    assert re.search(r"Not healthy:\n- .*\n  Fix \(schedule-failed\).*\n.* is deployed nevertheless", output)
    return output


def deploy_more_migrations(project: Project, machines: Machines) -> None:
    project.append(MODELS, "    stars = models.IntegerField(default=3)")
    project.manage("makemigrations", "--name=stars")
    project.replace(MODELS, "title =", "heading =")
    project.manage("makemigrations", "--name=heading", answers="y\n")
    assert "Migrations: guestbook.0002_stars, guestbook.0003_heading" in deploy_despite_failed_command(project)

    for name in ("0002_stars", "0003_heading"):
        (project.path / f"guestbook/migrations/{name}.py").rename(project.path / f"{name}.txt")
    models = (project.path / MODELS).read_text()
    project.replace(MODELS, "heading =", "title =")
    project.replace(MODELS, "    stars =", "    # stars =")
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["CHECK_PATH"] = "/admin/login/"')
    assert "migrations that this release lacks: guestbook.0003_heading" in project.deploy("--noinput", code=1)
    project.replace("litefs_settings.py", "/admin/login/", "/")
    project.write(MODELS, models)
    for name in ("0002_stars", "0003_heading"):
        (project.path / f"{name}.txt").rename(project.path / f"guestbook/migrations/{name}.py")

    project.replace(MODELS, '    note = models.TextField(default="")\n', "")
    project.manage("makemigrations", "--name=no_note")
    release = project.next_release()
    warning = "guestbook.0004_no_note deletes data (Remove field note from entry)"
    assert f"a rollback will not be possible: {warning}" in deploy_despite_failed_command(project, "y\n")
    assert f"is not possible: {warning}" in project.deploy("rollback", code=1)
    assert [page(machines, number)["release"] for number in (1, 2, 3)] == [release] * 3


def deploy_without_stylesheet(project: Project) -> None:
    project.append(URLS, "from django.http import HttpResponse")
    project.append(
        URLS, "urlpatterns[0] = path('', lambda _: HttpResponse('<link rel=stylesheet href=static/no.css>'))"
    )
    output = project.deploy(code=1)
    assert f"The stylesheet https://{DOMAIN}/static/no.css has the status 404" in output
    assert "Switching" not in output


def deploy_with_interruption(project: Project, machines: Machines) -> None:
    """The deploy is killed while requests wait. Before that, it keeps a second one away."""
    project.append(MODELS, "    likes = models.IntegerField(default=0)")
    project.manage("makemigrations", "--name=likes")
    release = project.next_release()
    with project.start("litefs_deploy", "--noinput") as process:
        assert process.stdout is not None
        next(line for line in process.stdout if line.startswith("Packing"))
        process.send_signal(signal.SIGSTOP)
        try:
            assert "Another deploy is running: web1 is locked by " in project.deploy(code=1)
            process.send_signal(signal.SIGCONT)
            machines.wait_for(1, "test -e /run/litefs-deploy/hold-requests")
        finally:
            process.kill()
    wait_until(lambda: request(machines, 1, text="after")[0] == 200, "the site continues by itself")
    project.deploy()
    assert [page(machines, number)["release"] for number in (1, 2, 3)] == [release] * 3


def report_failures(project: Project, machines: Machines) -> None:
    wait_until(lambda: received(machines, "beat/hunter2"), "the heartbeat has arrived")
    failed = primary(machines)
    assert not run_scheduled(machines, failed)
    same_run_until = time.monotonic() + MAX_SKEW  # an earlier start on another node would be skipped
    other = failed % 3 + 1
    machines.run(failed, "systemctl stop caddy")
    wait_until(lambda: request(machines, other, text="moved")[0] == 200, "another machine has taken the role")
    # A replica waits for the primary to start the command, and keeps its last result.
    machines.run(
        failed,
        "cd /etc/systemd/system; unit=$(echo *-scheduled-*.service); systemctl start --no-block $unit; "
        "for _ in $(seq 30); do [ -e /run/*-scheduled-*/skipped ] || sleep 0.1; done; systemctl stop $unit",
    )
    drop = "nft 'add table ip t; add chain ip t c { type filter hook input priority 0; tcp dport 443 drop; }'"
    machines.run(other, drop)
    wait_for_problems(machines, other, "caddy-down", "schedule-failed")
    output = project.deploy("status", code=1)
    assert "Healthy." not in output
    assert output.count(f"- web{failed}: Caddy is not running.\n  Fix (caddy-down): ") == 1
    assert output.count(f"- web{failed}: The scheduled command ") == 1
    assert "server-down" not in output
    assert f"- web{other}: This computer cannot connect to port 443 of {address(other)}" in output
    machines.run(failed, "systemctl start caddy")
    machines.run(other, "nft delete table ip t")
    time.sleep(max(0, same_run_until - time.monotonic()))
    leader = primary(machines)
    for number in sorted((1, 2, 3), key=lambda number: number != leader):
        machines.run(number, "touch /var/tmp/works")
        assert run_scheduled(machines, number)
    wait_for_problems(machines, other)


def miss_a_deploy(project: Project, machines: Machines, lost: int, servers: str) -> None:
    project.append(MODELS, "    views = models.IntegerField(default=0)")
    project.manage("makemigrations", "--name=views")
    release = project.next_release()
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["WORKERS"] = ["sleep 1d", "not-installed"]')
    output = project.deploy(code=1)
    assert f"Continuing without web{lost}" in output
    assert output.count('The worker "not-installed" keeps exiting (code 127).') == 1
    assert "is deployed nevertheless" in output

    # The machine returns, and passes its requests to the others until the next deploy.
    machines.boot(lost)
    wait_for_problems(machines, lost % 3 + 1, "release-outdated", "worker-exits")
    output = project.deploy("status", code=1)
    assert [output.count(text) for text in ("passes its visitors on", "(release-outdated)", "(worker-exits)")] == [
        1,
        1,
        1,
    ]
    wait_until(lambda: request(machines, lost)[0] == 200, "it answers")
    assert page(machines, lost)["release"] == release
    assert machines.run(lost, COUNT_SERVERS) == servers

    project.replace("litefs_settings.py", ', "not-installed"', "")
    assert project.deploy().endswith("Healthy.\n")
    wait_until(lambda: page(machines, lost)["entry"] == f"web{lost}", "it serves its own visitors again")
