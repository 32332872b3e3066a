"""The recipes for platforms: the starts, checks and stops that each platform derives from them, on real nodes.

HAProxy stands in for each platform's proxy.
"""

import re
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

import pytest
import yaml

from tests.support.disks import disk_problem
from tests.support.fixtures import MakeCluster
from tests.support.machine import ROOT
from tests.support.markdown import code_after
from tests.support.node import Node
from tests.support.requirements import require
from tests.system.programs.test_rolling import visited

HOWTO = ROOT / "docs/howto"
ALL = [0, 1, 2]


@dataclass(frozen=True, kw_only=True)
class Sequence:
    """The platform starts each batch of nodes, and waits for `path` on them before the next batch."""

    first_deploy: list[list[int]]
    update: list[list[int]]
    path: str
    port: int
    start_timeout: float
    stop_timeout: float


def commands_of(script: str, program: str, environment: dict[str, str]) -> list[str]:
    """Return the arguments of each call of `program`."""
    shell = ["/bin/sh", "-c", f'{program}() {{ echo "$*"; }}\n{script}']
    return subprocess.check_output(shell, env={"PATH": "/usr/bin:/bin", **environment}, text=True).splitlines()


def fly() -> Sequence:
    """flyctl updates all chosen groups at once (deploy/plan.go). It creates them in turn, unless "immediate"."""
    page = (HOWTO / "fly.md").read_text()
    config = tomllib.loads(code_after(page, "`fly.toml`:"))
    groups = list(config["processes"])
    # A section without `processes` applies only to the first group (appconfig's Flatten).
    assert config["mounts"][0].get("processes") == config["http_service"].get("processes") == groups
    first = commands_of(code_after(page, "each node in turn:"), "fly", {})[-1]
    chosen = [
        re.findall(r"--process-groups (\S+)", each) for each in commands_of(code_after(page, "at a time:"), "fly", {})
    ]
    return Sequence(
        first_deploy=[ALL] if "--strategy immediate" in first else [[0], [1], [2]],
        update=[[groups.index(name) for name in names] or ALL for names in chosen],
        path=config["http_service"]["checks"][0]["path"],
        port=config["http_service"]["internal_port"],
        start_timeout=300,
        stop_timeout=config["kill_timeout"],
    )


def kamal() -> Sequence:
    """Kamal runs the hook for `boot.limit` hosts, and then starts them (cli/app.rb). The defaults are Kamal's."""
    page = (HOWTO / "kamal.md").read_text()
    text = code_after(page, "`config/deploy.yml`:")
    template = r'<%= ENV\["FIRST_DEPLOY"\] \? (\S+) : (\S+) %>'
    first, later = (yaml.safe_load(re.sub(template, value, text)) for value in (r"\1", r"\2"))
    hosts = later["servers"]["web"]["hosts"]
    hook = code_after(page, "`.kamal/hooks/pre-app-boot`:")
    stops = commands_of(hook, "ssh", {"KAMAL_HOSTS": ",".join(hosts), "KAMAL_SERVICE": "mysite"})
    assert [stop.split()[0] for stop in stops] == [f"root@{host}" for host in hosts]
    batches = {1: [[0], [1], [2]], "100%": [ALL]}
    return Sequence(
        first_deploy=batches[first["boot"]["limit"]],
        update=batches[later["boot"]["limit"]],
        path=later["proxy"].get("healthcheck", {}).get("path", "/up"),
        port=later["proxy"].get("app_port", 80),
        start_timeout=later.get("deploy_timeout", 30),
        stop_timeout=float(stops[0].split()[-1]),
    )


def kubernetes() -> Sequence:
    """A StatefulSet updates its pods from the last to the first."""
    *_, stateful_set = yaml.safe_load_all((HOWTO / "containers/kubernetes.yaml").read_text())
    pod = stateful_set["spec"]["template"]["spec"]
    probe = pod["containers"][0]["readinessProbe"]["httpGet"]
    return Sequence(
        first_deploy=[ALL] if stateful_set["spec"].get("podManagementPolicy") == "Parallel" else [[0], [1], [2]],
        update=[[2], [1], [0]],
        path=probe["path"],
        port=probe["port"],
        start_timeout=600,
        stop_timeout=pod["terminationGracePeriodSeconds"],
    )


@contextmanager
def open_volume(path: Path) -> Iterator[None]:
    """A volume as the local-path provisioner of k3s and kind makes it."""
    source = path.parent.with_name(f"{path.parent.name}-volume")
    source.mkdir()
    source.chmod(0o777)
    path.mkdir(parents=True)
    subprocess.run(["mount", "--bind", source, path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def start(nodes: list[Node], *sequences: Sequence) -> None:
    """Start the nodes, and wait until they pass the checks of these platforms."""

    def passes(node: Node) -> bool:
        assert node.is_running, node.output()
        with suppress(OSError, HTTPException):
            return all(node.fetch("GET", sequence.path).status == 200 for sequence in sequences)
        return False

    for node in nodes:
        node.start("--migrate")
    timeout = min(100, *(sequence.start_timeout for sequence in sequences))
    nodes[0].wait_for(lambda: all(map(passes, nodes)), "the checks pass", timeout)


@pytest.mark.parametrize("platform", [fly, kamal, kubernetes])
def test_a_majority_stays_up(platform: Callable[[], Sequence]) -> None:
    sequence = platform()
    assert (sequence.first_deploy, sorted(sequence.update)) == ([ALL], [[0], [1], [2]])
    assert f"0.0.0.0:{sequence.port}" in (HOWTO / "containers/Dockerfile").read_text()
    assert sequence.path in ("/litefs/readiness", "/litefs/serving")


@pytest.mark.exhaustive
def test_first_deploy_and_update(make_cluster: MakeCluster) -> None:
    """All platforms start all nodes, and then update one at a time. So each platform updates one node here."""
    require(disk_problem())
    sequences = [fly(), kamal(), kubernetes()]
    cluster = make_cluster(server="gunicorn", DRAIN_TIME=5)
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(open_volume(node.data))
        start(cluster.nodes, *sequences)
        cluster.primary.succeed("migrate", "--run-syncdb")
        cluster.wait_settled()
        cluster.wait_equal()
        with visited(cluster):
            for node, sequence in zip(cluster.nodes, sequences, strict=True):
                assert node.stop(sequence.stop_timeout) == 0
                start([node], sequence)


@pytest.mark.exhaustive
def test_only_an_empty_volume_is_made_private(make_cluster: MakeCluster) -> None:
    require(disk_problem())
    (node,) = make_cluster(1).nodes
    with open_volume(node.data):
        (node.data / "dbs").mkdir()
        assert "other users can write" in node.run_command("litefs_run", "--", "true").stdout
        (node.data / "dbs").rmdir()
        node.data.chmod(0o1777)
        assert "other users can write" in node.run_command("litefs_run", "--", "true").stdout
        node.data.chmod(0o777)
        assert "E018" not in node.run_command("litefs_check").stdout
        node.succeed("litefs_run", "--", "true")
        assert node.data.stat().st_mode & 0o777 == 0o700
