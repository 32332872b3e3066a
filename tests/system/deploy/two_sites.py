"""Steps in which a second project shares the machines of the guestbook. Its site is the shop."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.system.deploy.guestbook import APPROVAL, passed_second
from tests.system.deploy.machines import Machines, address
from tests.system.deploy.project import DOMAIN, SETTINGS, Project, request, visitors

SHOP = "shop.test"
# For a backup in /shared, the user needs one id on all machines.
ADD_USER = "useradd --system --uid 900 --user-group --home-dir /var/lib/litefs-shop litefs-shop"
# Prints each file that this user can read and that has the text, and each socket that it can use.
_SEARCH = """
find / -xdev ! -readable -prune -o -path /usr -prune -o -path /mirror -prune -o -path '*/litefs-{own}*' -prune -o \
    -path '*/pythons' -prune -o -type f -print0 | xargs -0r grep -lsF -e {texts}
find /run /tmp /var/tmp /dev/shm /shared /proc/[0-9]*/environ /proc/[0-9]*/cmdline ! -readable -prune -o \
    -path '*/litefs-{own}*' -prune -o -user litefs-{own} -prune -o -type f -print0 | xargs -0r grep -lsF -e {texts}
find /run/litefs-* /var/lib/caddy -type s -writable ! -user litefs-{own}
"""


def backup_option(machines: Machines, name: str) -> str:
    directory = machines.directory / "shared" / name
    directory.mkdir()
    directory.chmod(0o777)
    return f"--backup=file:///shared/{name}"


def shop_of(machines: Machines) -> Project:
    return Project(machines, "shop", SHOP)


def destinations(machines: Machines) -> list[str]:
    return [f"root@{address(number)}" for number in sorted(machines.running)]


def page(project: Project, number: int, text: str | None = None) -> dict[str, object]:
    status, body = request(project.machines, number, text=text, domain=project.domain)
    assert status == 200, body
    return dict(json.loads(body))


def texts(project: Project) -> list[str]:
    return list(
        json.loads(request(project.machines, min(project.machines.running), "/texts/", domain=project.domain)[1])
    )


def primary(project: Project) -> object:
    return page(project, min(project.machines.running), "where")["node"]


@contextmanager
def undisturbed(project: Project) -> Iterator[None]:
    """Check that no request of this site fails during the block, and that its primary stays."""
    first = primary(project)
    with visitors(project.machines, *project.machines.running, domain=project.domain) as visits:
        yield
    assert visits.failures == []
    assert primary(project) == first


def add_the_shop(project: Project, machines: Machines) -> None:
    """The owner types the same command in another project."""
    machines.set_hosts({DOMAIN: list(machines.running), SHOP: list(machines.running)})
    for number in machines.running:
        machines.run(number, ADD_USER)
    shop = shop_of(machines)
    shop.create()
    shop.write(".env.production", "API_KEY=key-of-the-shop\n")
    shop.write("guestbook/static/first.css", "of the shop")
    with undisturbed(project):
        shop.deploy_healthy(SHOP, *destinations(machines), backup_option(machines, "shop"), "--noinput")
    assert '"SITE": "shop",\n    "PORT": 20206,' in (shop.path / SETTINGS).read_text()
    for number in machines.running:
        own, other = page(shop, number), page(project, number)
        assert (own["secret"], own["last"]) == ("key-of-the-shop", None)
        assert own["user"] != other["user"]
        assert request(machines, number, "/static/first.css", domain=SHOP) == (200, "of the shop")
        assert request(machines, number, "/static/first.css") == (200, "first")
        # Caddy takes the short way, so it can open the files that the site's user writes for it.
        machines.run(
            number, "cd /run/litefs-shop/seconds; setpriv --reuid=caddy --regid=caddy --clear-groups cat $(date +%s)"
        )
    assert f"Other sites on these machines: {DOMAIN}.\n" in shop.deploy("status")


def look_at_each_other(project: Project, machines: Machines) -> None:
    """The user of each site finds no secret, row or file of the other, and reaches neither its LiteFS nor its node."""
    number = min(machines.running)
    for own, other, site in (("shop", "site", project), ("site", "shop", shop_of(machines))):
        run = f"/srv/litefs-{own}/current/run"
        secret = f"private-to-{other}"
        page(site, number, secret)
        machines.run(number, f"/srv/litefs-{other}/current/run sh", input=f"echo {secret} > /var/tmp/{other}.csv")
        keys = re.findall("[0-9a-f]{64}", machines.run(number, f"cat /etc/litefs-{other}/secrets"))
        script = _SEARCH.format(
            own=own, texts=" -e ".join([secret, *keys, "key-of-the-shop" * (own == "site") or secret])
        )
        assert machines.ssh(number, f"{run} sh 2> /dev/null", input=script).stdout == ""

        network = 1 + int(machines.run(number, f"id -u litefs-{other}")) % 254
        listeners = machines.run(number, f"ss -Hltn src 127.{network}.0.0/16").splitlines()
        assert listeners
        for line in listeners:
            connect = f": < /dev/tcp/{line.split()[3].replace(':', '/')}"
            assert "Connection refused" in machines.ssh(number, f"{run} bash", input=connect).stdout

    # Caddy can read the keys of both sites, and the shop can write into its static files.
    link = "cd $LITEFS_STATIC_ROOT; ln -s /etc/caddy/litefs-node.pem key.css; mkdir a; echo b > a/b.css"
    machines.run(number, "/srv/litefs-shop/current/run sh -e", input=link)
    assert request(machines, number, "/static/a/b.css", domain=SHOP) == (200, "b\n")
    assert request(machines, number, "/static/key.css", domain=SHOP)[0] == 404
    machines.run(number, "cd /srv/litefs-shop/current/static; rm -r a key.css")
    as_shop = "curl --silent --insecure --cert /etc/caddy/litefs-node-shop.pem https://127.0.0.1:{}/litefs/generation"
    assert [machines.ssh(number, as_shop.format(port)).returncode == 0 for port in (20205, 20207)] == [False, True]


def cut_the_power_of_both(project: Project, machines: Machines) -> None:
    """The machine is the shop's primary. `visitors` checks that no write is lost."""
    shop = shop_of(machines)
    lost = sorted(machines.running)[int(str(primary(shop)).removeprefix("web")) - 1]
    node = page(project, lost)["entry"]
    if primary(project) != node:
        machines.run(lost, "/srv/litefs-site/current/run python manage.py litefs_promote")
    others = [number for number in machines.running if number != lost]
    with visitors(machines, *others) as guests, visitors(machines, *others, domain=SHOP) as customers:
        machines.cut_power(lost)
    for visits in (guests, customers):  # these were running: at most one of each visitor
        assert {failure[1] for failure in visits.failures} <= {504}
        assert len(visits.failures) <= 2 * len(others)
    machines.boot(lost)
    for name in ("site", "shop"):
        machines.wait_for(lost, f"sleep 0.3; test -e /run/litefs-{name}/seconds/$(date +%s)")
    assert request(machines, lost, "/static/first.css", domain=SHOP) == (200, "of the shop")


def restore_each(project: Project, machines: Machines) -> None:
    shop = shop_of(machines)
    for restored, other in ((project, shop), (shop, project)):
        saved = texts(restored)
        moment = passed_second()
        page(restored, min(machines.running), "a mistake")
        with undisturbed(other):
            restored.deploy_healthy("restore", moment, *APPROVAL)
        assert texts(restored) == saved


def uninstall_each(project: Project, machines: Machines) -> None:
    """The guestbook keeps its data, and returns with new code and a new secret. The shop is deleted."""
    shop = shop_of(machines)
    number = min(machines.running)
    saved = texts(project)
    with undisturbed(shop):
        project.deploy("uninstall", "--noinput")
        assert request(machines, number)[0] == 0
        assert machines.ssh(number, "ps -u litefs-site --no-headers").stdout == ""
        release = project.next_release()
        project.deploy_healthy("--noinput")
    assert (texts(project), page(project, number)["release"]) == (saved, release)
    with undisturbed(project):
        assert "--accept-data-loss" in shop.deploy("uninstall", "--delete-data", "--noinput", code=1)
        shop.deploy("uninstall", "--delete-data", *APPROVAL)
    left = "find /etc /srv /var/log /var/tmp -name '*shop*' -o -name 'litefs*.slice.d'; ls /var/lib | sed -n /shop/p"
    assert machines.run(number, left) == ""
    assert "shop" not in machines.run(number, "cat /etc/hosts")


STEPS = (add_the_shop, look_at_each_other, cut_the_power_of_both, restore_each, uninstall_each)
