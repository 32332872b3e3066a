"""Three machines get a site, a migration and a rollback. One loses power and is replaced. The data is restored.

Then a second site joins them (two_sites.py).
"""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.support.machine import wait_until
from tests.system.deploy import two_sites
from tests.system.deploy.crowd import Crowd
from tests.system.deploy.guestbook import (
    ALL,
    APPROVAL,
    BROKEN_EXPORT,
    FIRST,
    GO,
    SECRET,
    UPLOAD_VIEW,
    WAITING_OPERATION,
    add_data_and_secrets,
    as_site,
    count_timers,
    node_process,
    page,
    passed_second,
    primary,
    releases,
    texts,
    texts_in,
    undisturbed,
    upload,
    wait_for_problems,
)
from tests.system.deploy.machines import (
    COMPUTER,
    Machines,
    address,
)
from tests.system.deploy.project import DOMAIN, SETTINGS, URLS, Project, count_certificates, request, visitors
from tests.system.deploy.story import tell

RELEASE_IN_READS = """
from litefs_django.decorators import reads

urlpatterns.append(path("release/", reads(lambda request: JsonResponse([RELEASE, Entry.objects.exists()], safe=False))))
"""
DISK_VIEWS = """
from pathlib import Path
from django.conf import settings

@csrf_exempt
def change(request, text):
    picture = Entry.objects.get(text=text).picture
    Path(picture.path).write_text(request.POST["text"])
    (settings.BASE_DIR / "data/assets/last").write_text(request.POST["text"])
    Path(settings.STATIC_ROOT, "charts/last.txt").write_text(request.POST["text"])
    return JsonResponse({"url": picture.url})

urlpatterns.append(path("change/<text>/", change))
"""


def test_first_month(project: Project) -> None:
    tell(
        project,
        deploy_first,
        check_the_machines,
        release_a_migration,
        interrupt_a_rollback,
        cut_the_power_of_the_primary,
        check_other_users,
        replace_a_machine,
        restore_a_moment,
        restore_a_file,
        download,
        *two_sites.STEPS,
    )


def deploy_first(project: Project, machines: Machines) -> None:
    """The first machine is bare. The code was written for a disk."""
    machines.with_all_workers = {1}
    machines.boot(*ALL)
    add_data_and_secrets(project)
    project.append(URLS, BROKEN_EXPORT + UPLOAD_VIEW + DISK_VIEWS)
    project.append(".gitignore", "data/")
    project.write("data/assets/first", "local")
    project.write_first_settings(*FIRST, two_sites.backup_option(machines, "site"))
    project.append(SETTINGS, 'LITEFS_DEPLOY["SHARED_DIRECTORIES"] = ["data/assets", "STATIC_ROOT/charts"]')
    output = project.deploy_healthy(*FIRST, answers="y\n")
    assert "not tried" not in output
    assert {"W110", "W115"} <= set(re.findall(r"\(litefs_django\.(\w+)\)", output))
    assert count_certificates(machines) > 0
    for number in ALL:
        found = page(machines, number)
        assert found.pop("user") != 0
        assert found == {
            "release": 1,
            "entry": f"web{number}",
            "node": page(machines, 1)["node"],
            "last": "local",
            "secret": SECRET,
            "client": COMPUTER,
            "real_ip": COMPUTER,
            "url": f"https://{DOMAIN}/",
        }
        assert request(machines, number, "/media/a.txt")[0] == 403
        assert request(machines, number, "/static/first.css") == (200, "first")
        assert request(machines, number, "/%6citefs/readiness")[0] == 404
    assert as_site(machines, 3, "cat data/assets/first") == "local"
    output += machines.run(2, "journalctl; ps -eww -o args; test ! -e /tmp/run")
    assert not re.search("touch /tmp/run|hunter2", output + (project.path / SETTINGS).read_text())


def check_the_machines(project: Project, machines: Machines) -> None:
    """The first machine has received its packages from the deploy."""
    machines.run(1, "systemd-analyze calendar '09:00 US/Eastern'")
    ports = re.findall(r"^LISTEN\s+\d+\s+\d+\s+(?!127\.)\S+:(\d+)", machines.run(1, "ss -ltn"), re.MULTILINE)
    assert set(ports) == {"22", "80", "443", "20204", "20205"}
    assert machines.ssh(1, "curl --silent --insecure https://web2.litefs.internal:20205/").returncode != 0
    assert "IncompleteRead" in request(machines, 1, "/export/")[1]
    assert "ct count over" in machines.run(1, "nft list table inet litefs_connections")


@contextmanager
def pings(machines: Machines) -> Iterator[None]:
    """Request a GET view that writes during the block. Check that each request has succeeded, and has run once."""
    with Crowd(machines, timeout=100) as crowd, crowd.arriving(1, "/ping/", 1, 2, 3) as visits:
        yield
    print(f"{len(visits)} GET requests that write, the longest took {max(it.seconds for it in visits):.1f} s\n")
    assert [visit for visit in visits if visit.status != 200] == []
    assert texts(machines, 1).count("ping") == len(visits)


def release_a_migration(project: Project, machines: Machines) -> None:
    """The running release has no READS, so all views wait."""
    project.append(URLS, RELEASE_IN_READS)
    project.append(project.add_column("stars"), WAITING_OPERATION)
    release = project.next_release()
    project.append(SETTINGS, 'LITEFS_DEPLOY["SCHEDULE"]["clearsessions"] = "2099-01-01"')
    assert "Migrations: guestbook.0002_stars.\n  Requests: wait" in project.deploy("--dry-run")
    with undisturbed(machines), pings(machines), ThreadPoolExecutor() as threads:
        deploy = threads.submit(project.deploy_healthy)
        first = primary(machines)
        try:
            while machines.ssh(first, "sleep 1; test -e /var/tmp/migrating").returncode:
                assert not deploy.done(), deploy.result()
            waiting = [threads.submit(request, machines, first, text=text) for text in ("has waited", None)]
            for number in ALL:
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
    assert re.search(r"known warning \(W115\)", deploy.result())  # from the first deploy
    assert "no read-only server" not in deploy.result()
    assert "a rollback" not in deploy.result()
    assert count_timers(machines, first) == 1


def interrupt_a_rollback(project: Project, machines: Machines) -> None:
    """The computer vanishes while the primary unapplies. All machines switch without it.

    The running release has a view with @reads, so readers answer that one.
    """
    first = primary(machines)
    plan = project.deploy("rollback", "--dry-run")
    assert "guestbook.0002_stars" in plan
    assert "READS" in plan
    with undisturbed(machines):
        with project.interrupted("rollback", "--accept-data-loss"):
            machines.wait_for(first, "test -e /var/tmp/migrating")
        with ThreadPoolExecutor() as threads:
            try:
                ping = threads.submit(request, machines, first, "/ping/")
                assert [request(machines, number, "/release/") for number in ALL] == [(200, "[2, true]")] * 3
                assert not ping.done()
            finally:
                machines.run(first, GO)
        assert ping.result()[0] == 200
        for number in ALL:
            machines.wait_for(number, "grep -q ^serving /run/litefs-site/server")
        assert releases(machines) == {1}
        wait_for_problems(machines, first, "unfinished")
        assert "unapply" not in project.deploy_healthy("rollback")
    project.replace("guestbook/migrations/0002_stars.py", WAITING_OPERATION, "")  # a later deploy applies it again


def wait_for_content(machines: Machines, url: str, text: str) -> None:
    def responses() -> set[tuple[int, str]]:
        return {request(machines, number, url) for number in machines.running}

    wait_until(lambda: responses() == {(200, text)}, f"{url} has {text!r}", context=lambda: str(responses()))


def change(machines: Machines, number: int, entry: str, text: str) -> str:
    """Overwrite the entry's file, and return its new URL."""
    status, body = request(machines, number, f"/change/{entry}/", text)
    assert status == 200, body
    url: str = json.loads(body)["url"]
    return url


def cut_the_power_of_the_primary(project: Project, machines: Machines) -> None:
    """It has just changed a file. Later, it returns."""
    first_url = upload(machines, "passport")
    assert [request(machines, number, first_url) for number in ALL] == [(200, "passport")] * 3
    assert request(machines, 2, first_url.partition("?")[0])[0] == 403
    lost = primary(machines)
    others = [number for number in ALL if number != lost]
    with visitors(machines, *others) as visits:
        url = change(machines, others[0], "passport", "changed")
        machines.cut_power(lost)
        wait_for_content(machines, url, "changed")
    # These were running when the primary lost power: at most one of each visitor.
    assert [failure for failure in visits.failures if failure[1] != 504] == []
    assert len(visits.failures) <= len(others)
    assert request(machines, others[1], first_url)[0] == 404

    url = change(machines, others[1], "passport", "after the cut")
    machines.boot(lost)
    wait_for_content(machines, url, "after the cut")
    wait_for_content(machines, "/static/charts/last.txt", "after the cut")


def last_booted(machines: Machines) -> int:
    return list(machines.running)[-1]


def check_other_users(project: Project, machines: Machines) -> None:
    """After a boot and a flush of the rules, other users reach no local port or socket of the node."""
    number = last_booted(machines)
    machines.wait_for(number, "sleep 0.3; grep -qs ^serving /run/litefs-site/server")
    machines.run(number, "systemctl restart nftables")
    listeners = machines.run(number, "ss -Hltnp src 127.0.0.0/8")
    assert '"litefs"' in listeners
    for line in listeners.splitlines():
        connect = f"bash -c ': < /dev/tcp/{line.split()[3].replace(':', '/')}'"
        assert "Connection refused" in machines.ssh(number, f"sudo -u caddy {connect}").stdout, line
        assert machines.ssh(number, f"sudo -u litefs-site {connect}").returncode == 0, line
    sockets = machines.run(number, "find /run/litefs-site* /var/lib/caddy -type s").split()
    assert {"/run/litefs-site/litefs/lease", "/var/lib/caddy/admin.socket"} < set(sockets)
    reachable = {
        user: machines.ssh(number, f"sudo -u {user} find {' '.join(sockets)} -writable 2> /dev/null").stdout.split()
        for user in ("nobody", "caddy")
    }
    assert reachable == {"nobody": [], "caddy": ["/run/litefs-site.socket", "/var/lib/caddy/admin.socket"]}


def replace_a_machine(project: Project, machines: Machines) -> None:
    """The checkout has changes that were never deployed, and the new machine must not get them."""
    old = last_booted(machines)
    others = [number for number in ALL if number != old]
    processes = [node_process(machines, number) for number in others]
    certificates = count_certificates(machines)
    machines.boot(4)
    machines.set_hosts({DOMAIN: [*others, 4]})
    project.replace(SETTINGS, address(old), address(4))
    project.append(SETTINGS, 'LITEFS_DEPLOY["WORKERS"] = ["sleep 1d"]')
    project.next_release()
    project.replace(".env.production", SECRET, "not-deployed")
    assert "Turn the old machine off first" in project.deploy("replace", f"web{old}", code=1)

    machines.cut_power(old)
    with visitors(machines, *others) as visits:
        project.deploy_healthy("replace", f"web{old}")
    assert visits.failures == []
    found = page(machines, 4)
    assert (found["entry"], found["release"], found["secret"]) == (f"web{old}", 1, SECRET)
    assert request(machines, 4, text="new")[0] == 200
    assert as_site(machines, 4, "cat media/a.txt") == "an upload"
    assert [node_process(machines, number) for number in others] == processes
    assert count_certificates(machines) == certificates


def restore_a_moment(project: Project, machines: Machines) -> None:
    url = change(machines, 4, "passport", "right")
    saved = texts(machines, 4)
    moment = passed_second()
    change(machines, 4, "passport", "a mistake")
    later_url = upload(machines, "later", 4)
    project.deploy_healthy("restore", *moment.split(), *APPROVAL)
    operations = [re.split("  +", line)[1::2] for line in project.deploy("releases").splitlines()[2:]]
    assert operations == [
        ["restore", "current"],
        *([name, "served"] for name in ("replace", "rollback", "deploy", "deploy")),
    ]
    assert texts(machines, 4) == saved
    wait_for_content(machines, url, "right")
    assert request(machines, 4, later_url)[0] == 404
    assert upload(machines, "next", 4) not in (url, later_url)


def restore_a_file(project: Project, machines: Machines) -> None:
    moment = passed_second()
    as_site(machines, 4, "rm media/a.txt")
    project.deploy("restore-files", "media/a.txt", "--at", moment)
    assert as_site(machines, 4, "cat media/a.txt") == "an upload"


def download(project: Project, machines: Machines) -> None:
    target = machines.directory / "downloaded"
    project.deploy("download", str(target))
    assert texts_in(target / "db.sqlite3") == texts(machines, 4)
    assert sorted(path.read_text() for path in target.glob("media/private/*")) == ["next", "right"]
    assets = {path.name: path.read_text() for path in target.glob("directories/data/assets/*")}
    assert assets == {"first": "local", "last": "right"}
