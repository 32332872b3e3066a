"""Puts a release on the machines. The running site does not change, except that an old Caddy is replaced."""

import secrets
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import memory
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.facts import Facts, Retired
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.preflight import known_addresses
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.environment_file import as_shell
from litefs_django.deploy.packing.machine_list import copy_without_machines
from litefs_django.deploy.packing.release import Release
from litefs_django.litefs.install import binary

CADDY_REPAIR = Path(__file__).parents[1] / "as_root/caddy_repair.py"
FIREWALL = Path(__file__).parents[1] / "as_root/litefs-firewall@.service"

_PACKAGES = ("ca-certificates", "curl", "python3-venv")
_FOR_DATA_NODES = ("caddy", "fuse3", "nftables")


def cluster_secrets(cluster: Cluster) -> dict[str, str]:
    """Return the secrets that the machines have, or new ones."""
    facts = next((machine.facts for machine in cluster.machines if machine.facts.node), Facts())
    found = {"SECRET_KEY": facts.secret_key, "LITEFS_SECRET": facts.litefs_secret}
    return {name: value or secrets.token_hex(32) for name, value in found.items()}


def enroll_machines(cluster: Cluster, variables: dict[str, str], removed: Collection[str] = ()) -> None:
    """Give each machine its name, the cluster's secrets, the addresses of the others, and those that are retired."""
    known = known_addresses(cluster)
    generation = cluster.newest.facts.generation if cluster.newest else 0
    addresses = known | {machine.name: machine.address for machine in cluster.machines}
    unenrolled = [machine for machine in cluster.machines if not machine.facts.node]
    replaced = [machine.name for machine in unenrolled if known.get(machine.name) != machine.address]
    leaving = {Retired(name, known[name], generation) for name in (*removed, *replaced) if name in known}
    retired = sorted(cluster.retired | leaving, key=Retired.as_word)
    retired_words = " ".join(entry.as_word() for entry in retired)
    place = (" ".join(cluster.deploy.domains), str(cluster.layout.RELAY_PORT))

    def enroll(machine: Machine) -> None:
        own = addresses | {machine.name: "127.0.0.1"}
        # Until `abandon-lost` is complete, it looks for the lost machines.
        nodes = own if cluster.is_abandoning else cluster.deploy.machines
        hosts = "\n".join(f"{own[name]} {name}{cluster.layout.HOST_SUFFIX}" for name in nodes)
        data = as_shell({"NODE": machine.name, **variables}).encode()
        machine.change("claim", *place, hosts, retired_words, data=data)
        machine.facts = replace(machine.facts, retired=retired)

    cluster.each(enroll)


def can_run(cluster: Cluster, id: str, nodes: Collection[str]) -> bool:
    """Return True if a stored release has these nodes, and besides them only retired ones."""
    own = set(read_stored(cluster, id).nodes)
    retired = {entry.name for entry in cluster.retired}
    return own.issuperset(nodes) and own.difference(nodes) <= retired


def install_stored(
    cluster: Cluster, console: Console, id: str, directory: Path, nodes: Collection[str] | None = None
) -> Release:
    """Install a release that a machine has on the others."""
    release, archive = fetch_stored(cluster, id, directory, nodes)
    install(cluster, console, release, archive)
    return release


def fetch_stored(cluster: Cluster, id: str, directory: Path, nodes: Collection[str] | None) -> tuple[Release, Path]:
    """Return a stored release and its archive, which is downloaded only if a machine may need it.

    With `nodes`, return a copy without the retired nodes, which has another id.
    """
    source = find_stored(cluster, id)
    archive = directory / f"{id}.tar.gz"
    release = source.read_release(id)
    if nodes is not None and not can_run(cluster, id, nodes):
        raise DeployError(f'Release {id} has other nodes ({", ".join(release.nodes)}) than LITEFS_DEPLOY["MACHINES"].')
    removed = set(release.nodes).difference(nodes or release.nodes)
    if removed or any(id not in machine.facts.releases for machine in cluster.machines):
        archive.write_bytes(source.call("release_file", id, "archive.tar.gz"))
    if removed:
        reduced = directory / f"{id}-reduced.tar.gz"
        return copy_without_machines(archive, reduced, sorted(removed)), reduced
    return release, archive


def read_stored(cluster: Cluster, id: str) -> Release:
    return find_stored(cluster, id).read_release(id)


def find_stored(cluster: Cluster, id: str) -> Machine:
    """Return a machine that has the archive of this release. Raise DeployError."""
    for machine in cluster.machines:
        if id in machine.facts.releases:
            return machine
    raise DeployError(f"No machine that answers has release {id}.")


def try_environment(cluster: Cluster, release: Release, environment: Environment) -> None:
    """Let the further steps of this command run the release with these variables. The running site keeps its own."""
    cluster.each(lambda machine: machine.change("try_environment", release.id, data=environment.as_script()))


def install(cluster: Cluster, console: Console, release: Release, archive: Path) -> None:
    """Install the release on the machines that lack it, and give them the site's variables and its memory."""
    cluster.share_environment()
    cluster.each(lambda machine: memory.limit_sites(machine, release.memory.get(machine.name, 0)))
    missing = [machine for machine in cluster.machines if release.id not in machine.facts.releases]
    if missing:
        _install_litefs(cluster, console)
        _replace_old_caddies(console, missing)
        with console.step(f"Installing release {release.id} on {names(missing)}"):
            cluster.each(lambda machine: _install_release(machine, release, archive), missing)
    cluster.each(lambda machine: _check_configuration(machine, release))


def _install_litefs(cluster: Cluster, console: Console) -> None:
    missing = [machine for machine in cluster.data_nodes if f"litefs-{binary.VERSION}/" not in machine.facts.litefs]
    if not missing:
        return
    with console.step("Copying LiteFS (if this computer must build it first, that takes minutes)"):
        architectures = {machine.facts.architecture for machine in missing}
        programs = {architecture: own_package.litefs_for(architecture) for architecture in architectures}

        def copy_to(machine: Machine) -> None:
            machine.change("install_litefs", binary.VERSION, data=programs[machine.facts.architecture])

        cluster.each(copy_to, missing)


def _replace_old_caddies(console: Console, machines: list[Machine]) -> None:
    """Replace one after the other, because each restarts."""
    for machine in machines:
        if machine.facts.has_old_caddy:
            with console.step(f"Updating Caddy on {machine.name}"):
                machine.change("exclusively", "install_caddy")


def _install_release(machine: Machine, release: Release, archive: Path) -> None:
    packages = list(_PACKAGES)
    if not machine.is_witness:
        packages.extend(_FOR_DATA_NODES)
    packages.extend(release.packages)
    machine.change_files("install_release", release.id, release.venv, *packages, data=archive)


def _check_configuration(machine: Machine, release: Release) -> None:
    if not machine.is_witness and not machine.facts.has_certificates:
        machine.change("install_certificates", *machine.task(release.id, "certificates"))
    firewall = FIREWALL.read_text()
    machine.change_and_read_facts("check_configuration", release.id, firewall, data=CADDY_REPAIR.read_bytes())
