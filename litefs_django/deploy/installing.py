"""Puts a release on the machines. The running site does not change."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from litefs_django._litefs.install import binary
from litefs_django.deploy import layout, written_files
from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.environment_file import as_shell
from litefs_django.deploy.machine import RELEASES, Machine
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.preflight import known_addresses

_PACKAGES = ("ca-certificates", "curl", "python3-venv")
_FOR_DATA_NODES = ("caddy", "fuse3", "nftables")


def cluster_secrets(cluster: Cluster) -> dict[str, str]:
    """Return the secrets that the machines have, or new ones."""
    names = ("SECRET_KEY", "LITEFS_SECRET")
    facts = next((machine.facts for machine in cluster.machines if "NODE" in machine.facts), None)
    return {name: facts[name] if facts else secrets.token_hex(32) for name in names}


def claim_machines(cluster: Cluster, variables: dict[str, str]) -> None:
    """Give each machine its name, the cluster's secrets, and the addresses of the others."""
    addresses = known_addresses(cluster) | {machine.name: machine.address for machine in cluster.machines}

    def claim(machine: Machine) -> None:
        own = addresses | {machine.name: "127.0.0.1"}
        # Until a recovery is complete, it looks for the lost machines.
        nodes = own if cluster.is_recovering else cluster.deploy.machines
        hosts = "\n".join(f"{own[name]} {name}{layout.HOST_SUFFIX}" for name in nodes)
        data = as_shell({"NODE": machine.name, **variables}).encode()
        machine.change("claim", " ".join(cluster.deploy.domains), hosts, data=data)

    cluster.each(claim)


def install(cluster: Cluster, console: Console, release: Release, archive: Path) -> None:
    """Install the release on the machines that lack it."""
    missing = [machine for machine in cluster.machines if release.id not in machine.facts["releases"].split()]
    if missing:
        _install_litefs(cluster, console)
        with console.step(f"Installing release {release.id} on {names(missing)}"):
            cluster.each(lambda machine: _install_release(machine, release, archive), missing)
    cluster.each(lambda machine: _check_configuration(machine, release))


def _install_litefs(cluster: Cluster, console: Console) -> None:
    missing = [each for each in cluster.data_nodes if f"litefs-{binary.VERSION}/" not in each.facts["litefs"]]
    if missing:
        with console.step("Copying LiteFS (if this computer must build it first, that takes minutes)"):
            programs = {kind: own_package.litefs_for(kind) for kind in {each.facts["architecture"] for each in missing}}
            cluster.each(
                lambda each: each.change("install_litefs", binary.VERSION, data=programs[each.facts["architecture"]]),
                missing,
            )


def _install_release(machine: Machine, release: Release, archive: Path) -> None:
    machine.change("install_packages", *_PACKAGES, *(() if machine.is_witness else _FOR_DATA_NODES), *release.packages)
    machine.change_files("install_release", release.id, release.venv, data=archive)


def _check_configuration(machine: Machine, release: Release) -> None:
    if not machine.is_witness and not machine.ask("has_certificates"):
        machine.change("install_certificates", *machine.task(release.id, "certificates"))
    machine.change("check_configuration", release.id)
    machine.read_facts()


def clean(cluster: Cluster, console: Console, release: Release) -> list[str]:
    """Remove unused releases, but keep the files that the site has written. Return the problems for visitors."""
    surveys = cluster.each(lambda machine: written_files.Survey(machine.change_files("clean")), may_die=True)
    return written_files.handle(cluster, console, release, surveys)


def page_arguments(release: Release) -> dict[str, str]:
    """Return the arguments of the tasks that start a server."""
    return {"release": f"{RELEASES}/{release.id}", "domain": release.domain, "path": release.check_path}


def names(machines: Sequence[Machine]) -> str:
    return ", ".join(machine.name for machine in machines)
