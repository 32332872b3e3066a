"""Five small sites share three machines with 2 GB each: two projects and their staging, and two more."""

import re
import time

import pytest

from tests.support.machine import wait_until
from tests.system.deploy import two_sites
from tests.system.deploy.guestbook import ALL, APPROVAL, FIRST, UPLOAD_VIEW, add_data_and_secrets, upload
from tests.system.deploy.machines import Machines, address
from tests.system.deploy.memory import GIGABYTE
from tests.system.deploy.project import DOMAIN, SETTINGS, URLS, Project, request, visitors
from tests.system.deploy.story import tell
from tests.system.deploy.two_sites import SHOP, destinations, page, shop_of, texts, undisturbed

STAGING = f"staging.{DOMAIN}"
ON_STAGING = "--deployment=staging"
SMALL = ("blog.test", "wiki.test")
DOMAINS = (DOMAIN, SHOP, STAGING, *SMALL)
BAD_VIEWS = """
import subprocess

def misbehave(request):
    for _ in range(8):
        subprocess.Popen(["timeout", "40", "sh", "-c", "while :; do :; done"], start_new_session=True)
    leak = []
    while True:
        leak.append(b"x" * 10**6)

urlpatterns.append(path("misbehave/", misbehave))
if os.environ.get("API_KEY") == "wrong":
    raise ValueError("The key is wrong.")
"""

pytestmark = [pytest.mark.exhaustive, pytest.mark.alone]


@pytest.mark.parametrize("memory", [2 * GIGABYTE], ids=["2 GB"])
def test_neighbours(project: Project) -> None:
    tell(
        project,
        deploy_first,
        two_sites.add_the_shop,
        add_staging,
        fill_the_machines,
        let_staging_leak_and_spin,
        remove_three_sites,
        send_secrets,
        reboot_all_machines,
        replace_a_machine,
    )


def deploy_first(project: Project, machines: Machines) -> None:
    machines.with_all_workers = set(ALL)
    machines.preinstall()
    machines.boot(*ALL)
    add_data_and_secrets(project)
    project.append(URLS, UPLOAD_VIEW + BAD_VIEWS)
    project.write_first_settings(*FIRST)
    project.append(SETTINGS, 'LITEFS_DEPLOY["BUILD"].append("touch built")')
    project.append(SETTINGS, 'LITEFS_DEPLOY["SCHEDULE"]["clearsessions"] = "daily"')
    project.deploy_healthy(*FIRST, "--copy-data", "--noinput")


def add_staging(project: Project, machines: Machines) -> None:
    """It tries a migration that production lacks, on production's data."""
    machines.set_hosts(dict.fromkeys((*DOMAINS, "sixth.test"), ALL))
    project.add_column("stars", is_nullable=True)
    url = upload(machines, "passport")
    output = project.deploy_healthy(STAGING, *destinations(machines), ON_STAGING, "--no-copy-data", answers="n\n")
    assert re.search(r"\n    clearsessions\n.* Run them on staging, too\?", output)
    machines.run(1, "test -e /srv/litefs-staging/current/site/built; ! ls /etc/systemd/system/litefs-staging-sch*")
    with undisturbed(project):
        saved = texts(project)
        project.deploy_healthy("copy-production", ON_STAGING, *APPROVAL)
    staging = Project(machines, domain=STAGING)
    assert texts(staging)[: len(saved)] == saved
    assert machines.run(2, "/srv/litefs-staging/current/run cat media/private/passport.txt") == "passport"
    assert request(machines, 2, url, domain=STAGING)[0] == 403  # it has its own key
    page(staging, 1, "only on staging")
    assert "only on staging" not in texts(project)
    assert "production" not in project.deploy("restore").partition("The machines keep")[2]


def fill_the_machines(project: Project, machines: Machines) -> None:
    for domain in (*SMALL, "sixth.test"):
        small = Project(machines, domain)
        small.create()
        output = small.deploy(domain, *destinations(machines), "--noinput", code=domain not in SMALL)
    assert re.search(r"web1 \(root@10.0.0.1\) lacks \d+ MB of memory for this site", output)
    assert "sixth" not in machines.run(1, "ls /etc /srv")
    for domain in DOMAINS:
        with visitors(machines, *ALL, domain=domain) as visits:
            pass
        assert visits.failures == []
    for number in ALL:
        print(f"Machine {number} has used at most {machines.memory[number].peak / 1e6:.0f} MB.")
        assert machines.memory[number].oom_kills() == 0
    need = int(machines.run(1, "cat /etc/litefs-shop/need"))
    processes = machines.run(1, "for pid in $(ps -u litefs-shop -o pid=); do cat /proc/$pid/status || true; done")
    used = 1024 * sum(map(int, re.findall(r"RssAnon:\s+(\d+)", processes)))
    print(f"The shop uses {used / 1e6:.0f} MB, and its estimate is {need / 1e6:.0f} MB.")
    assert 0.7 * need < used < 1.15 * need


def let_staging_leak_and_spin(project: Project, machines: Machines) -> None:
    """On each machine, its commands do that beside its node. On its primary, a view does it, too, again and again."""
    bad = "timeout 40 sh -c 'for _ in 1 2 3 4; do (while :; do :; done) & done; while :; do tail /dev/zero; done'"
    start = "systemd-run --uid=litefs-staging --slice=litefs-staging.slice --property=OOMPolicy=continue"
    for number in ALL:
        machines.run(number, f'{start} sh -c "until [ -e /run/go ]; do sleep 0.1; done; {bad}"')
    with machines.enforcing_slices(), undisturbed(project), undisturbed(shop_of(machines)):
        for number in ALL:
            machines.run(number, "touch /run/go")
        end = time.monotonic() + 40
        while time.monotonic() < end:
            assert request(machines, 1, "/misbehave/", domain=STAGING)[0] != 200
            time.sleep(5)


def remove_three_sites(project: Project, machines: Machines) -> None:
    project.deploy("uninstall", "--delete-data", ON_STAGING, *APPROVAL)
    for domain in SMALL:
        Project(machines, domain).deploy("uninstall", "--delete-data", *APPROVAL)
    assert f"Other sites on these machines: {SHOP}.\n" in project.deploy("status")


def send_secrets(project: Project, machines: Machines) -> None:
    """The checkout has a migration that production lacks."""
    project.next_release()
    text = (project.path / ".env.production").read_text()
    with visitors(machines, *ALL) as visits:
        project.write(".env.production", re.sub("API_KEY=.*", "API_KEY=wrong", text))
        assert "The key is wrong." in project.deploy("send-secrets", code=1)
        project.write(".env.production", re.sub("API_KEY=.*", "API_KEY=second", text))
        project.deploy_healthy("send-secrets")
    assert visits.failures == []
    assert [(found["secret"], found["release"]) for found in (page(project, it) for it in ALL)] == [("second", 1)] * 3


def reboot_all_machines(project: Project, machines: Machines) -> None:
    """The shop's visitors use the machine that reboots last."""
    shop = shop_of(machines)
    last = int(str(two_sites.primary(project)).removeprefix("web"))
    for number in set(ALL) - {last}:
        machines.run(number, "touch /run/reboot-required")
    other = last % 3 + 1
    machines.run(other, "systemctl stop litefs-shop.socket litefs-shop; touch /run/reboot-required")
    assert f"{SHOP} shares web" in project.deploy("upgrade-os", "--noinput", code=1)
    shop.deploy_healthy("restart", f"web{other}")
    with visitors(machines, last, domain=SHOP) as visits:
        assert f"{SHOP} fails for the visitors who use a machine" in project.deploy_healthy(
            "upgrade-os", answers="y\ny\n"
        )
    assert visits.failures == []
    wait_until(lambda: all(request(machines, number, domain=SHOP)[0] == 200 for number in ALL), "the shop serves")


def replace_a_machine(project: Project, machines: Machines) -> None:
    shop = shop_of(machines)
    machines.cut_power(3)
    machines.boot(4)
    machines.run(4, two_sites.ADD_USER)
    machines.set_hosts(dict.fromkeys((DOMAIN, SHOP), (1, 2, 4)))
    project.replace(SETTINGS, address(3), address(4))
    advice = f'give web3 the address "root@{address(4)}" in MACHINES, and run `litefs_deploy replace web3`'
    assert advice in project.deploy_healthy("replace", "web3")
    shop.replace(SETTINGS, address(3), address(4))
    with undisturbed(project):
        shop.deploy_healthy("replace", "web3")
    assert (page(project, 4)["secret"], page(shop, 4)["secret"]) == ("second", "key-of-the-shop")
    assert SHOP not in project.deploy("status").partition("Other sites")[2].partition("\n")[2]
