"""Three machines behind HAProxy, which stands for a provider's load balancer, and Prometheus beside it."""

import json
import subprocess

import pytest

from tests.support.machine import ROOT, wait_until
from tests.support.requirements import require_program
from tests.system.deploy.machines import COMPUTER, Machines, address, run
from tests.system.deploy.project import DOMAIN, Project, request, visitors
from tests.system.deploy.saved_site import FIRST, METRICS_TOKEN, page, primary, turn_on

pytestmark = pytest.mark.exhaustive

# The first connects to port 443 without a name in the handshake, the second to port 80.
ENCRYPTING = 101
PLAIN = 102
SETTINGS = "litefs_settings.py"


def start_haproxy(machines: Machines) -> None:
    """Like a provider's, it has its own certificate, and its health checks name no domain."""
    require_program("haproxy")
    directory = machines.directory
    computer = machines.enter(machines.computer)
    names = ["-subj", f"/CN={DOMAIN}", "-addext", f"subjectAltName=DNS:{DOMAIN}"]
    files = ["-keyout", f"{directory}/balancer.pem.key", "-out", f"{directory}/balancer.pem"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *names, *files)
    with (directory / "root.pem").open("a") as trusted:
        trusted.write((directory / "balancer.pem").read_text())
    lines = ["defaults", "mode http", "timeout connect 2s", "timeout client 90s", "timeout server 90s"]
    lines += ["option forwardfor", "option redispatch 1", "option httpchk GET /litefs/serving", "timeout check 3s"]
    for number, target in ((ENCRYPTING, "443 ssl verify none"), (PLAIN, "80")):
        own = address(number)
        run(*computer, "ip", "address", "add", f"{own}/24", "dev", "switch")
        servers = [f"server web{it} {address(it)}:{target} source {own} check inter 1s rise 1" for it in (1, 2, 3)]
        lines += [f"listen https{number}", f"bind {own}:443 ssl crt {directory}/balancer.pem", *servers]
        lines += ["http-request set-header X-Forwarded-Proto https"]
    lines += ["listen http", f"bind {address(ENCRYPTING)}:80"]
    lines += [f"server web{number} {address(number)}:80 check inter 1s rise 1" for number in (1, 2, 3)]
    (directory / "haproxy.cfg").write_text("\n".join([*lines, ""]))
    machines.start_on_computer(["haproxy", "-db", "-f", directory / "haproxy.cfg"], "haproxy.log")


def start_prometheus(machines: Machines) -> None:
    require_program("prometheus")
    directory = machines.directory
    text = (ROOT / "docs/monitoring/deployed.yml").read_text()
    (directory / "token").write_text(METRICS_TOKEN)
    text = text.replace("www.example.com", f"{DOMAIN}\n      ca_file: root.pem").replace("203.0.113.", "10.0.0.")
    (directory / "prometheus.yml").write_text(f"global: {{scrape_interval: 2s}}\n{text.replace('alerts.yml', '')}")
    options = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/prometheus"]
    machines.start_on_computer(["prometheus", *options, "--web.listen-address=127.0.0.1:9090"], "prometheus.log")


def scraped(machines: Machines, metric: str) -> dict[int, str]:
    command = ["promtool", "query", "instant", "--format=json", "http://127.0.0.1:9090", metric]
    output = subprocess.run([*machines.enter(machines.computer), *command], capture_output=True).stdout
    return {int(it["metric"]["instance"].split(":")[0][-1]): it["value"][1] for it in json.loads(output or "[]")}


def test_first_deploy(project: Project, machines: Machines) -> None:
    """The authority's challenges pass through the balancer."""
    machines.preinstall()
    machines.boot(1, 2, 3)
    machines.set_hosts({DOMAIN: [ENCRYPTING]})
    start_haproxy(machines)
    assert project.deploy(*FIRST, "--balancer", "--no-copy-data").endswith("Healthy.\n")
    assert page(machines, ENCRYPTING)["client"] == address(ENCRYPTING)


def test_balancer(deployed: Project, machines: Machines) -> None:
    start_haproxy(machines)
    turn_on(machines)
    wait_until(lambda: request(machines, ENCRYPTING)[0] == 200, "the balancer has found a machine")
    assert page(machines, ENCRYPTING)["client"] == address(ENCRYPTING)
    machines.set_hosts({DOMAIN: [PLAIN]})
    deployed.append(SETTINGS, 'LITEFS_DEPLOY["BALANCER"] = True')
    assert "the balancer: https://guestbook.test/ redirects in a loop. A proxy" in deployed.deploy("status", code=1)

    deployed.append(SETTINGS, 'LITEFS_DEPLOY["TRUSTED_PROXIES"] = ["10.0.0.101", "10.0.0.102/31"]')
    deployed.append("guestbook/models.py", "    stars = models.IntegerField(default=3)")
    deployed.manage("makemigrations")
    with visitors(machines, ENCRYPTING) as visits:
        assert deployed.deploy().endswith("Healthy.\n")
    assert visits.failures == []
    for number in (1, *[ENCRYPTING, PLAIN] * 3):  # each request has a forged X-Forwarded-For
        assert page(machines, number)["client"] == COMPUTER
        assert json.loads(request(machines, number, text="forwarded")[1])["client"] == COMPUTER

    start_prometheus(machines)
    first = primary(machines)
    roles = {number: str(int(number == first)) for number in (1, 2, 3)}
    wait_until(lambda: scraped(machines, "litefs_django_is_primary") == roles, "Prometheus has each machine's role")
    stopped = first % 3 + 1
    machines.run(stopped, "systemctl stop litefs-site.socket litefs-site")
    wait_until(lambda: request(machines, stopped)[0] == 200, "it passes its visitors on")
    assert request(machines, stopped, "/litefs/serving")[0] == 502
    wait_until(lambda: scraped(machines, "up")[stopped] == "0", "Prometheus gets no answer of another machine")

    machines.cut_power(stopped)
    assert [request(machines, number, text="after")[0] for number in [ENCRYPTING, PLAIN] * 3] == [200] * 6
