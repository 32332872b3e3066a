"""A step of test_one_machine.py: mistakes that litefs_deploy reports before it changes anything."""

from tests.system.deploy.guestbook import ALL
from tests.system.deploy.machines import Machines, run
from tests.system.deploy.memory import show_limit
from tests.system.deploy.project import DOMAIN, SETTINGS, Project

FILES = "find /etc /srv /usr/local /var/lib -xdev -not -path '/var/lib/s*' -not -path '*/docker*' | sort"


def refuse_mistakes(project: Project, machines: Machines) -> None:
    machines.builders.clear()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1], "other.test": [1, 9]})
    before = machines.run(1, FILES)

    def refusal(*arguments: str) -> str:
        output = project.deploy(*(arguments or (DOMAIN, "root@10.0.0.1")), "--no-copy-data", code=1)
        assert "Traceback" not in output
        return output.partition("CommandError: ")[2]

    assert "web2 (root@10.0.0.8) is unreachable" in refusal(DOMAIN, "root@10.0.0.1", "root@10.0.0.8", "root@10.0.0.9")
    assert "does not accept your SSH key" in refusal(DOMAIN, "nobody2@10.0.0.1")
    assert refusal("other.test", "root@10.0.0.1").startswith("other.test points to 10.0.0.9, where no machine")
    assert refusal("unknown.test", "root@10.0.0.1").startswith("Cannot resolve unknown.test")

    known_hosts = machines.directory / "known_hosts"
    keys = known_hosts.read_text()
    known_hosts.write_text("")
    assert refusal().startswith("The host key of web1 (root@10.0.0.1) is unknown.")
    known_hosts.write_text(f"10.0.0.1 {(machines.directory / 'key.pub').read_text()}")
    assert refusal().startswith("The host key of web1 (root@10.0.0.1) has changed.")
    known_hosts.write_text(keys)

    machines.run(1, "systemd-run --unit=other --socket-property=ListenStream=443 sleep inf")
    assert "systemd listens on port 443" in refusal()
    machines.run(1, "systemctl stop other.socket other.service")  # the check of the port has started it

    machines.run(1, "mkdir /etc/litefs-site; cd /etc/litefs-site; echo NODE=web1 > secrets; echo shop.test > domains")
    assert "The litefs_django of shop.test is too old to share web1" in refusal()
    machines.run(1, "rm -r /etc/litefs-site")

    chain = "add chain inet t c { type filter hook input priority 0; tcp dport { 443, 20204 } reject; }"
    run(*machines.enter_network(1), "nft", f"add table inet t; {chain}")
    assert "A firewall rejects port 443 of web1" in refusal()
    machines.boot(2, 3)
    output = refusal(DOMAIN, "root@10.0.0.1", "root@10.0.0.2", "root@10.0.0.3")
    assert "web2 (root@10.0.0.2) cannot reach port 20204 of web1.\n" in output
    run(*machines.enter_network(1), "nft", "delete table inet t")

    run(*machines.enter_network(1), "nft", f"add table inet t; {chain.replace('{ 443, 20204 } reject', '80 drop')}")
    assert refusal().startswith("A firewall drops connections to port 80 of web1")
    template = (project.path / "litefs_deploy/public.Caddyfile").read_text()
    own = '{% extends "public.Caddyfile" %}{% block tls %}tls internal{% endblock %}'
    project.write("litefs_deploy/public.Caddyfile", own)
    output = project.deploy(DOMAIN, "root@10.0.0.1", "--dry-run", "--verbosity=2")
    run(*machines.enter_network(1), "nft", "delete table inet t")
    assert all(f"==> {name} <==" in output for name in (SETTINGS, "web1/Caddyfile", "start"))
    project.write("litefs_deploy/public.Caddyfile", template)

    machines.run(1, show_limit(481_280_000))
    assert "has only 481 MB of memory" in refusal()
    machines.run(1, "umount /proc/meminfo")

    machines.run(1, "umount /dev/fuse")
    assert "has no /dev/fuse" in refusal()

    assert machines.run(1, FILES) == before
    assert not (project.path / SETTINGS).exists()
    for number in ALL:
        machines.cut_power(number)
