"""Steps of test_bad_luck.py: HAProxy stands for a provider's load balancer, and Prometheus watches the machines."""

import json
import subprocess

from tests.support.machine import ROOT, wait_until
from tests.support.requirements import require_program
from tests.system.deploy.guestbook import ALL, METRICS_TOKEN, page, primary
from tests.system.deploy.machines import COMPUTER, Machines, address, run
from tests.system.deploy.project import DOMAIN, SETTINGS, Project, request

# The first connects to port 443 without a name in the handshake, the second to port 80.
ENCRYPTING = 101
PLAIN = 102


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
        servers = [f"server web{it} {address(it)}:{target} source {own} check inter 1s rise 1" for it in ALL]
        lines += [f"listen https{number}", f"bind {own}:443 ssl crt {directory}/balancer.pem", *servers]
        lines += ["http-request set-header X-Forwarded-Proto https"]
    lines += ["listen http", f"bind {address(ENCRYPTING)}:80"]
    lines += [f"server web{number} {address(number)}:80 check inter 1s rise 1" for number in ALL]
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


def list_the_proxies(project: Project, machines: Machines) -> None:
    """The site does not trust them until the next deploy."""
    assert page(machines, ENCRYPTING)["client"] == address(ENCRYPTING)
    machines.set_hosts({DOMAIN: [PLAIN]})
    assert f"https://{DOMAIN}/ redirects in a loop" in project.deploy("status", code=1)

    project.append(SETTINGS, 'LITEFS_DEPLOY["TRUSTED_PROXIES"] = ["10.0.0.101", "10.0.0.102/31"]')


def check_the_visitors_address(project: Project, machines: Machines) -> None:
    for number in (1, *[ENCRYPTING, PLAIN] * 3):  # each request has a forged X-Forwarded-For
        assert page(machines, number)["client"] == COMPUTER
        assert json.loads(request(machines, number, text="forwarded")[1])["client"] == COMPUTER


def lose_a_replica(project: Project, machines: Machines) -> None:
    """First its node stops, and then it loses power. Prometheus watches."""
    start_prometheus(machines)
    first = primary(machines)
    roles = {number: str(int(number == first)) for number in ALL}
    wait_until(lambda: scraped(machines, "litefs_django_is_primary") == roles, "Prometheus has each machine's role")
    stopped = first % 3 + 1
    machines.run(stopped, "systemctl stop litefs-site.socket litefs-site")
    wait_until(lambda: request(machines, stopped)[0] == 200, "it passes its visitors on")
    assert request(machines, stopped, "/litefs/serving")[0] == 502
    wait_until(lambda: scraped(machines, "up")[stopped] == "0", "Prometheus gets no answer of another machine")
    machines.servers["prometheus.log"].kill()

    machines.cut_power(stopped)
    assert [request(machines, number, text="after")[0] for number in [ENCRYPTING, PLAIN] * 3] == [200] * 6


def leave(project: Project, machines: Machines) -> None:
    """Point the domain to the machines. The next deploy completes this."""
    machines.set_hosts({DOMAIN: ALL})
    machines.servers["haproxy.log"].kill()
    project.append(SETTINGS, 'LITEFS_DEPLOY |= {"BALANCER": False, "TRUSTED_PROXIES": []}')
