"""A site behind a balancer, whose commands are interrupted, whose releases are broken, and whose machines fail."""

import re
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.machine import wait_until
from tests.support.messages import NO_STANDBY
from tests.system.deploy import balancer, dns
from tests.system.deploy.guestbook import (
    ALL,
    APPROVAL,
    FIRST,
    GO,
    WAITING_OPERATION,
    add_data_and_secrets,
    as_site,
    count_timers,
    node_process,
    page,
    primary,
    releases,
    texts,
    wait_for_problems,
    wait_until_it_serves,
    wait_until_unlocked,
)
from tests.system.deploy.machines import (
    COMPUTER,
    Machines,
    address,
)
from tests.system.deploy.project import DOMAIN, SETTINGS, URLS, Project, alert_variables, received, request, visitors
from tests.system.deploy.story import tell

STATE = "/var/lib/litefs-site"
NODE_KEY = "/etc/caddy/litefs-node.pem"
SCHEDULE = {"""shell --command 'open("/var/tmp/works")'""": "2099-01-01"}
CACHES = {"default": {"BACKEND": "litefs_django.cache.DatabaseCache", "LOCATION": "cache"}}
WRITE_IN_TRIAL = """
import contextlib, os, pathlib
def write(*arguments):
    with contextlib.suppress(PermissionError):
        if "LITEFS_REHEARSAL" in os.environ:
            pathlib.Path("media/trial").write_text("of the trial")
Migration.operations.append(migrations.RunPython(write, write))
"""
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


@pytest.mark.exhaustive
def test_bad_luck(project: Project) -> None:
    tell(
        project,
        interrupt_the_first_deploy,
        balancer.list_the_proxies,
        deploy_new_code,
        balancer.check_the_visitors_address,
        fail_on_one_machine,
        report_the_failures,
        balancer.lose_a_replica,
        miss_a_deploy,
        hang_litefs,
        change_a_secret_beside_readers,
        lose_a_certificate,
        lose_all_power_beside_readers,
        resync_the_primary,
        interrupt_a_change_of_the_cluster_secret,
        kill_a_deploy,
        lose_the_primary_between_two_migrations,
        remove_two_machines,
    )


def interrupt_the_first_deploy(project: Project, machines: Machines) -> None:
    """Leave a migrated database and no server. So in the next trial, replicas cannot forward the page, which writes.

    The authority's challenges pass through the balancer.
    """
    machines.preinstall()
    machines.boot(*ALL)
    machines.set_hosts({DOMAIN: [balancer.ENCRYPTING]})
    balancer.start_haproxy(machines)
    add_data_and_secrets(project)
    project.append(URLS, REPORT)
    project.append("mysite/settings.py", 'LITEFS["READS"] = ["/report/"]')
    write = "if 'LITEFS_TRIAL' in os.environ: Entry.objects.filter(pk=1).update(text='local')"
    project.replace(URLS, "    last =", f"    {write}\n    last =")
    project.write_first_settings(*FIRST, "--balancer")
    project.append(SETTINGS, f'LITEFS_DEPLOY["SCHEDULE"] = {SCHEDULE!r}')
    with project.start("litefs_deploy", *FIRST, "--balancer", "--copy-data") as process:
        output = ""
        while not output.endswith("Migrating, and"):
            character = process.stdout.read(1)
            assert character, output
            output += character
        process.kill()
    wait_until_unlocked(machines)
    project.deploy_healthy(answers="y\n")
    assert texts(machines, balancer.ENCRYPTING) == ["local"]


def run_scheduled(machines: Machines, number: int) -> bool:
    return machines.ssh(number, "cd /etc/systemd/system; systemctl start *-scheduled-*.service").returncode == 0


def deploy_new_code(project: Project, machines: Machines) -> None:
    """No node restarts, and the stylesheets of the last release remain.

    A scheduled command has failed. The site is not healthy then, but the deploy succeeds.
    """
    first = primary(machines)
    assert not run_scheduled(machines, first)
    processes = [node_process(machines, number) for number in ALL]
    (project.path / "guestbook/static/first.css").rename(project.path / "guestbook/static/second.css")
    project.append(SETTINGS, 'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = True')
    project.append(SETTINGS, f"CACHES = {CACHES!r}")
    release = project.next_release()
    with visitors(machines, *ALL, balancer.ENCRYPTING) as visits:
        assert "Fix (schedule-failed)" in project.deploy(code=1)
    assert visits.failures == []
    assert primary(machines) == first
    assert count_timers(machines, 2) == 1
    assert releases(machines) == {release}
    assert [request(machines, number, "/media/a.txt") for number in ALL] == [(200, "an upload")] * 3
    assert [request(machines, 1, f"/static/{name}.css")[0] for name in ("first", "second", "third")] == [200, 200, 404]
    assert [node_process(machines, number) for number in ALL] == processes

    shell = ("manage", "shell", "--no-imports", "--interface=python")
    code = "import litefs_django as l, django.core.cache as c; print(l.is_primary(), c.cache.add('a', 1)); exit(7)"
    assert project.deploy(*shell, answers=code, code=7) == f"Site: {DOMAIN} ({SETTINGS})\nTrue True\n"


def fail_on_one_machine(project: Project, machines: Machines) -> None:
    """The release passes the trial. All machines return to the last one."""
    running = project.release
    project.next_release()
    broken = "assert os.environ['NODE'] != 'web2' or 'LITEFS_TRIAL' in os.environ, 'only here'"
    project.append("mysite/wsgi.py", broken)
    with visitors(machines, *ALL) as visits:
        assert "AssertionError: only here" in project.deploy(code=1)
    assert visits.failures == []
    assert releases(machines) == {running}
    project.replace("mysite/wsgi.py", broken, "")


def report_the_failures(project: Project, machines: Machines) -> None:
    """The scheduled command is still failed. Then Caddy stops on its machine, and a firewall hides another one."""
    alerts = wait_until(lambda: received(machines, "hunter2"), "the alert has arrived", timeout=240)
    assert all("scheduled command" in message and DOMAIN in message for message in alerts.splitlines())
    failed = primary(machines)
    other = failed % 3 + 1
    machines.run(failed, "systemctl stop caddy")
    wait_until(lambda: request(machines, other, text="moved")[0] == 200, "another machine has taken the role")
    # A replica waits for the primary to start the command, and keeps its last result.
    machines.run(
        failed,
        "cd /etc/systemd/system; unit=$(echo *-scheduled-*.service); systemctl start --no-block $unit; "
        "for _ in $(seq 30); do [ -e /run/*-scheduled-*/skipped ] || sleep 0.1; done; systemctl stop $unit",
    )
    with dns.dropping(machines, other, f"ip saddr {COMPUTER} tcp dport 443"):
        wait_for_problems(machines, other, "caddy-down", "schedule-failed")
        output = project.deploy("status", code=1)
    assert sorted(re.findall(r"- (web\d): .*\n  Fix \((\S+)\)", output)) == [
        (f"web{failed}", "caddy-down"),
        (f"web{failed}", "schedule-failed"),
    ]
    machines.run(failed, "systemctl start caddy")
    leader = wait_until(lambda: request(machines, 1)[0] == 200 and primary(machines), "Caddy has started")
    for number in sorted(ALL, key=lambda number: number != leader):
        machines.run(number, "touch /var/tmp/works")
        assert run_scheduled(machines, number)
    wait_for_problems(machines, other)
    wait_until(lambda: received(machines, "beat/hunter2"), "the heartbeat has arrived")


def miss_a_deploy(project: Project, machines: Machines) -> None:
    """The machine returns, and passes its requests to the others until the owner follows the advice."""
    (lost,) = set(ALL) - set(machines.running)
    project.append(project.add_column("views"), WRITE_IN_TRIAL)
    release = project.next_release()
    with visitors(machines, balancer.ENCRYPTING, balancer.ENCRYPTING) as visits:
        assert f"Turn web{lost} on" in project.deploy("--noinput", code=1)
    assert visits.failures == []
    assert releases(machines) == {release}
    assert as_site(machines, lost % 3 + 1, "ls media") == "a.txt\n", "the trial has changed a real file"

    machines.boot(lost)
    wait_for_problems(machines, lost % 3 + 1, "release-outdated")
    output = project.deploy("status", code=1)
    assert re.findall(r"Fix \((\S+)\)", output) == ["release-outdated"]
    assert f"`litefs_deploy restart web{lost}`" in output
    wait_until(lambda: request(machines, lost)[0] == 200, "it answers")
    assert releases(machines, lost) == {release}
    assert ": starting" not in machines.run(lost, "journalctl --sync; journalctl --boot --unit=litefs-site")

    project.deploy_healthy("restart", f"web{lost}")
    wait_until_it_serves(machines, lost)
    assert releases(machines, lost) == {release}


def hang_litefs(project: Project, machines: Machines) -> None:
    number = primary(machines) % 3 + 1
    machines.run(number, "kill -STOP $(pgrep --exact litefs)")
    output = project.deploy("status", code=1)
    assert f"`litefs_deploy restart web{number}`" in output
    assert "abandon-lost" not in output
    project.deploy_healthy("restart", f"web{number}")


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


def change_a_secret_beside_readers(project: Project, machines: Machines) -> None:
    """That restarts each node, so the primary changes. The same deploy gives up the balancer."""
    balancer.leave(project, machines)
    processes = {node_process(machines, number) for number in ALL}
    began = int(time.time())
    project.write(".env.production", f"API_KEY=second\n{alert_variables('second')}")
    first = primary(machines)
    link = "readlink /srv/litefs-site/current"
    old = machines.run(first, link).strip()
    with visitors(machines, *ALL) as visits, ThreadPoolExecutor() as threads:
        deploy = threads.submit(project.deploy)
        # The readers use all processors, so they begin with the last switch, which the restarts follow.
        while machines.run(first, f"sleep 1; {link}").strip() == old:
            assert not deploy.done(), deploy.result()
        with readers(machines):
            deploy.result()
    assert visits.failures == []
    assert not processes & {node_process(machines, number) for number in ALL}
    assert page(machines, 1)["secret"] == "second"
    for number in ALL:
        assert NO_STANDBY not in machines.run(number, f"journalctl --since=@{began}")
    wait_until(lambda: received(machines, "beat/second"), "the heartbeat has its new URL")


def lose_a_certificate(project: Project, machines: Machines) -> None:
    """The first order fails. The timer's service orders again, and another machine passes the challenge on."""
    machines.run(3, "systemctl is-active litefs-certificates.timer; systemctl start litefs-certificates")
    reject = "nft 'add table ip t; add chain ip t c { type filter hook output priority 0; tcp dport 14000 reject; }'"
    # After a reload, Caddy would still have the certificate in memory.
    machines.run(3, f"{reject}; rm -r /var/lib/caddy/.local/share/caddy/certificates; systemctl restart caddy")
    wait_until(lambda: "connection refused" in project.deploy("status", code=1), "the status has the reason")
    machines.set_hosts({DOMAIN: [1]})
    machines.run(3, "nft delete table ip t; systemctl start litefs-certificates; test -s /etc/litefs-site/orders")
    wait_until(lambda: request(machines, 3)[0] == 200, "it has a certificate")

    machines.set_hosts({DOMAIN: ALL})
    with dns.dropping(machines, 2, f"ip saddr {COMPUTER} tcp dport 443"):
        assert f"port 443 of {address(2)}" in project.deploy("status", code=1)


def lose_all_power_beside_readers(project: Project, machines: Machines) -> None:
    """The primary is the last to return."""
    lost = primary(machines)
    first, second = (number for number in ALL if number != lost)
    with readers(machines), visitors(machines, first, second):
        for number in ALL:
            machines.cut_power(number)
        machines.boot(first)
        wait_until(lambda: request(machines, first, "/report/")[0] == 200, "it serves READS without a majority")
        machines.boot(second)
        wait_until(lambda: request(machines, second, text="again")[0] == 200, "two machines take writes")
    machines.boot(lost)
    wait_until(lambda: f'"entry": "web{lost}"' in request(machines, lost)[1], "it serves its own visitors")
    # It may have had a write that it had not acknowledged.
    project.deploy("manage", "--node", f"web{lost}", "litefs_status", "--dismiss", code=None)
    wait_for_problems(machines, lost)


def resync_the_primary(project: Project, machines: Machines) -> None:
    number = primary(machines)
    saved = texts(machines, number)
    old_file = machines.run(number, f"stat --format=%i {STATE}/litefs/dbs/db.sqlite3/database")
    with visitors(machines, *ALL) as visits:
        assert f"{STATE}/before_resync" in project.deploy_healthy("resync", f"web{number}", answers="y\n")
    assert visits.failures == []
    assert machines.run(number, f"stat --format=%i {STATE}/before_resync/*/dbs/db.sqlite3/database") == old_file
    wait_until_it_serves(machines, number)
    assert texts(machines, number)[: len(saved)] == saved


def interrupt_a_change_of_the_cluster_secret(project: Project, machines: Machines) -> None:
    """The first attempt is killed when the machines have stored the secret."""

    def is_accepted(key: str) -> bool:
        command = f"curl --silent --insecure --cert {key} https://web1.litefs.internal:20205/"
        return machines.ssh(2, command).returncode == 0

    def secrets() -> set[str]:
        return {machines.run(number, "grep LITEFS_SECRET /etc/litefs-site/secrets") for number in ALL}

    (old_secret,) = secrets()
    machines.run(2, f"cp {NODE_KEY} /root/old.pem")
    assert is_accepted("/root/old.pem")
    with visitors(machines, *ALL):  # requests may fail while all nodes restart, but no write may be lost
        with project.start("litefs_deploy", "change-cluster-secret", "--noinput") as process:
            next(line for line in process.stdout if line.startswith("Storing"))
            process.kill()
        wait_until_unlocked(machines)
        assert "litefs_deploy change-cluster-secret" in project.deploy(code=1)
        project.deploy_healthy("change-cluster-secret")
    (new_secret,) = secrets()
    assert new_secret != old_secret
    assert is_accepted(NODE_KEY)
    assert not is_accepted("/root/old.pem")


def kill_a_deploy(project: Project, machines: Machines) -> None:
    """The deploy is killed while requests wait. Before that, it keeps a second one away."""
    first = project.add_column("votes")
    project.add_column("credit")
    project.append(first, WAITING_OPERATION.replace("(wait,", "(lambda *_: None,"))  # for the rollback in the next step
    release = project.next_release()
    with visitors(machines, *ALL) as visits:
        with project.start("litefs_deploy", "--noinput") as process:
            next(line for line in process.stdout if line.startswith("Checking"))
            process.send_signal(signal.SIGSTOP)
            try:
                assert "web1 is locked by " in project.deploy(code=1)
                process.send_signal(signal.SIGCONT)
                machines.wait_for(1, "test -e /run/litefs-deploy/hold-requests")
            finally:
                process.kill()
        wait_until(lambda: request(machines, 1, text="after")[0] == 200, "the site continues by itself")
        wait_until_unlocked(machines)
        project.deploy("--noinput")
    assert visits.failures == []
    assert releases(machines) == {release}


def lose_the_primary_between_two_migrations(project: Project, machines: Machines) -> None:
    """A rollback has unapplied one of two. The others hold their requests until the owner finishes it."""
    running = project.release - 1
    (first,) = project.path.glob("guestbook/migrations/*_votes.py")
    lost = primary(machines)
    others = [number for number in ALL if number != lost]
    with project.interrupted("rollback", "--accept-data-loss"):
        machines.wait_for(lost, "test -e /var/tmp/migrating")
        machines.cut_power(lost)
    machines.run(others[0], "systemctl restart litefs-site")
    for number in others:
        machines.wait_for(number, "test ! -e /run/litefs-deploy/token && grep -q ^held /run/litefs-site/server")
        machines.run(number, GO)
    assert "litefs_deploy rollback\n" in project.deploy("status", code=1)
    assert "interrupted rollback" in project.deploy("--noinput", code=1)
    output = project.deploy("rollback", *APPROVAL, code=1)  # a machine is down
    assert f"Migrations to unapply: guestbook.{first.stem}." in output
    assert re.search(f"as they were before are in \\S+ on web{lost}, or else", output)
    assert releases(machines) == {running}
    machines.boot(lost)
    machines.wait_for(lost, "grep -q ^held /run/litefs-site/server")
    project.deploy_healthy("rollback")
    assert [page(machines, lost)[key] for key in ("release", "entry")] == [running, f"web{lost}"]


def remove_two_machines(project: Project, machines: Machines) -> None:
    """A replica remains. The checkout has the release that was rolled back."""
    kept = 3 if primary(machines) == 2 else 2
    running = releases(machines)
    removed = [number for number in ALL if number != kept]
    names = [f"web{number}" for number in removed]
    with visitors(machines, kept, kept) as visits:
        project.deploy("remove", *names, answers="y\n")
        assert project.deploy("status", code=1).count("Remove that A record.") == 2
        for number in removed:
            assert machines.ssh(number, "systemctl is-active litefs-site").stdout == "inactive\n"
            machines.cut_power(number)
    assert visits.failures == []
    assert re.findall(r"web\d", (project.path / SETTINGS).read_text()) == [f"web{kept}"]
    assert project.deploy("manage", "litefs_members").splitlines()[1:] == [f"web{kept}"]
    assert releases(machines) == running
    assert [text for text, count in Counter(texts(machines, kept)).items() if count > 1 and text[0].isdigit()] == []
