"""Removes or abandons machines: the site continues on fewer machines, with the code that it has."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.machine import names as names_of
from litefs_django.deploy.packing.machine_list import without_machines
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.project.settings_file import SettingsFile
from litefs_django.deploy.rollout import installing
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.old_secrets import describe_survivors
from litefs_django.deploy.rollout.starting import start_nodes
from litefs_django.deploy.rollout.switching import Switch
from litefs_django.deploy.rollout.trying import page_arguments


def remove(deployment: Deployment, names: Sequence[str]) -> None:
    """Take these machines out of the cluster, of the settings, and of the deployed release."""
    if set(deployment.cluster.deploy.data_nodes) <= set(names):
        raise DeployError(
            f"{names[-1]} is the last machine with data. To shut the site down, use "
            f"`{deployment.console.command('uninstall')}`."
        )
    file, remaining = _settings_without(deployment, names)
    with deployment.locks() as stack:
        with deployment.console.step("Checking the machines"):
            preflight.check_upgraded(preflight.connect_to_deployed(deployment.cluster, stack))
        _check_owners(deployment.cluster, remaining)
        _Removal(deployment, file, remaining).remove(names)


def abandon_lost(deployment: Deployment) -> None:
    """Give up the machines that do not answer, if they are a majority, and continue with the deployed release."""
    with deployment.locks() as stack:
        with deployment.console.step("Checking the machines"):
            preflight.check_upgraded(preflight.connect_to_deployed(deployment.cluster, stack))
        file, remaining = _settings_without(deployment, find_lost(deployment.cluster, deployment.console))
        _check_owners(deployment.cluster, remaining)
        _Removal(deployment, file, remaining).abandon_lost()


def _settings_without(deployment: Deployment, names: Sequence[str]) -> tuple[SettingsFile, DeploySettings]:
    """Return the text and the values of the settings without these machines. The file is not written yet."""
    file = replace(deployment.file, text=without_machines(deployment.file.text, names))
    remaining, _ = file.load(deployment.checkout)
    if set(remaining.machines) != set(deployment.cluster.deploy.machines) - set(names):
        raise DeployError(
            f'{file.path.name} computes its machines, so this command cannot remove one. Write "MACHINES" in '
            "LITEFS_DEPLOY as a plain dictionary."
        )
    return file, remaining


def _check_owners(cluster: Cluster, remaining: DeploySettings) -> None:
    """Raise DeployError unless the remaining machines are this site's. A leaving one that is not counts as absent."""
    for machine in list(cluster.machines):
        try:
            preflight.check_owner(cluster, machine)
        except DeployError as error:
            if machine.name in remaining.machines:
                raise
            cluster.give_up(machine, Unreachable(str(error)))
    cluster.read_status()


def find_lost(cluster: Cluster, console: Console) -> list[str]:
    """Return the names to give up: none if new machines have replaced enough of them."""
    cluster.read_status()
    lost = [machine.name for machine in cluster.absent]
    running = list(filter(cluster.answers, lost))
    if running:
        raise DeployError(f"{running[0]} is not lost: its node runs. Repair its SSH access.")
    if cluster.primary is not None and lost:
        raise DeployError(
            f"The site has a primary. Use `{console.command('replace')}` or `{console.command('remove')}`."
        )
    # A new machine does not vote while another one is missing.
    survivors = [machine for machine in cluster.machines if machine.facts.generation]
    if all(machine.is_witness for machine in survivors):
        raise DeployError("No machine with data answers. Change their addresses in MACHINES, and deploy.")
    if cluster.has_majority(survivors):
        return []
    if lost and len(cluster.machines) == 2:
        raise DeployError(
            f"Two machines would remain, which tolerate no failure. Give {lost[0]} the address of a new machine in "
            f"MACHINES, or turn one more off, and run `{console.command('abandon-lost')}` again."
        )
    return lost


def check_voters(cluster: Cluster, console: Console, names: Sequence[str]) -> None:
    """Raise DeployError if two voters would remain without these nodes. Nodes that only read do not count."""
    voters = [name for name in cluster.members if name not in names]
    if len(voters) == 2 and len(cluster.members) > 2:
        command = console.command("manage", "litefs_members", "--add", "NODE")
        raise DeployError(
            f"Only {voters[0]} and {voters[1]} would vote, and two tolerate no failure. First add a machine, or let a "
            f'node that only reads vote: "manage.py {command}".'
        )


def _check_lost(cluster: Cluster, survivor: Machine, remaining: Collection[str]) -> None:
    """Raise DeployError if the node of a machine that is to be given up runs. There could be two primaries."""
    known = preflight.known_addresses(cluster).items()
    lost = {f"{address}/{cluster.layout.RELAY_PORT}": name for name, address in known if name not in remaining}
    failing = survivor.ask("failing_ports", *lost).split() if lost else []
    running = [name for target, name in lost.items() if target not in failing]
    if running:
        raise DeployError(
            f'{running[0]} is not lost: its node runs. Turn it off, or put it back into LITEFS_DEPLOY["MACHINES"] and '
            "deploy."
        )


class _Removal:
    """The steps on the locked machines. `file` and `remaining` are the settings without those that leave."""

    def __init__(self, deployment: Deployment, file: SettingsFile, remaining: DeploySettings) -> None:
        self._deployment = deployment
        self._cluster = deployment.cluster
        self._console = deployment.console
        self._file = file
        self._remaining = remaining
        self._dns = DnsSetup(self._cluster, self._console, deployment.project)
        self._history = History(self._cluster)
        newest = self._cluster.newest
        if newest is None:
            raise DeployError("The first deploy is not complete. Change MACHINES, and deploy.")
        self._nodes = newest.read_release(self._history.deployed).nodes  # as deployed; the settings may have fewer
        new = sorted(set(remaining.machines) - set(self._nodes))
        if new:
            raise DeployError(f"{new[0]} is not deployed yet. Take it out of MACHINES until this command has finished.")
        last = self._history.last
        self._continues = last.removes_machines and not last.is_done
        # The release for a later rollback. The copy without the machines gets another id, so `History.plan` would
        # choose the deployed release, which has the same code.
        self._previous = last.previous if self._continues else self._history.plan(self._history.deployed).previous

    def remove(self, names: Sequence[str]) -> None:
        """Ask the owner, end the memberships, and switch to the release without these nodes."""
        cluster = self._cluster
        last = self._history.last
        known = [*cluster.deploy.machines, *self._nodes]
        if not last.is_done:
            # An interrupted removal may have taken its nodes out of both lists.
            known.extend(last.values)
        unknown = [name for name in names if name not in known]
        if unknown:
            raise DeployError(f"There is no node {unknown[0]!r}. Choose from: {', '.join(cluster.deploy.machines)}.")
        self._check_only_leaving(names)
        if not (self._continues or last.is_done or self._history.is_switched):
            raise DeployError("`litefs_deploy remove` cannot run while another command is unfinished.")
        check_voters(cluster, self._console, names)
        self._find_successor(names)  # a later refusal would leave an unfinished intent
        dns = "" if cluster.deploy.dns else " Then take them out of DNS or the balancer, and turn them off."
        self._console.confirm(
            f"This removes {', '.join(names)} from the cluster and from {self._file.path.name}. The site keeps its "
            f"code, and the machines keep their data and the secrets.{dns}\nContinue"
        )
        self._begin("remove", names)
        for name in names:
            with self._console.step(f"Removing {name} from the cluster"):
                self._end_membership(name, names)
        self._deployment.replace_settings(self._file)
        self._switch(self._install(), "remove", names)

    def abandon_lost(self) -> None:
        """Ask the owner, and start the survivors as a cluster of their own."""
        cluster = self._cluster
        console = self._console
        survivors = [machine for machine in cluster.data_nodes if machine.facts.generation]
        if cluster.primary is None:
            _check_lost(cluster, survivors[0], self._remaining.machines)
            environment_file = self._remaining.environment_path(self._deployment.project)
            if warning := describe_survivors(cluster, environment_file):
                console.note(warning)
            lost = [name for name in cluster.deploy.machines if name not in self._remaining.machines]
            removal = f" This removes {', '.join(lost)} from {self._file.path.name}." if lost else ""
            console.confirm_loss(
                f"The site continues with the data of {names_of(survivors)}. Writes that only other machines "
                f"have are lost.{removal} Make sure that the lost machines stay off: they could become a second site."
                f"\n{MAY_BE_REUSED}\nContinue"
            )
        elif not self._continues:
            self._check_only_leaving([])
        if not self._history.has_unsettled_data:  # otherwise, keep the intent of the interrupted rollback or restore
            self._begin("abandon-lost")
        self._deployment.replace_settings(self._file)
        cluster.is_abandoning = True
        release = self._install()
        if cluster.primary is None:
            start_nodes(cluster, console, release, is_new_cluster=False)
        self._check_data(release)
        self._switch(release, "abandon-lost")

    def _check_data(self, release: Release) -> None:
        """Raise DeployError if an interrupted operation has changed the data, but switched only lost machines."""
        cluster = self._cluster
        history = self._history
        primary = cluster.wait_for_primary()
        if history.has_unsettled_data:
            raise DeployError("The site has a primary again, but saves nothing yet.")
        page = page_arguments(cluster, release) | {"path": ""}  # only the migrations matter, so request no page
        if not primary.task(release.id, "trial", **page).get("has_later_migrations"):
            return
        known = primary.task(release.id, "known_migrations")
        installed = [id for id in history.others if id in primary.facts.releases]
        for id in installed:
            if primary.task(id, "plan_way_back", known=known)["names"]:
                # A rollback refuses to run while a removal is unfinished, so replace that intent.
                cluster.store_intent(history.plan(id, generation=cluster.next_generation()))
                raise DeployError(
                    f"The site has a primary again, but saves nothing yet: the database has migrations of release "
                    f"{id}. To unapply them, use `{self._console.command('rollback')}`."
                )
        self._console.note(f"Warning: the database has migrations that release {release.id} lacks. Deploy newer code.")

    def _check_only_leaving(self, names: Sequence[str]) -> None:
        """Raise DeployError if the settings lack a deployed node besides these."""
        missing = sorted(set(self._nodes).difference(self._remaining.machines, names))
        if missing:
            command = self._console.command("remove")
            raise DeployError(
                f'LITEFS_DEPLOY["MACHINES"] lacks {missing[0]}. Update this checkout, or use `{command}`.'
            )

    def _begin(self, action: str, names: Sequence[str] = ()) -> None:
        """Store the intent before the first change, so that the status reports an interruption."""
        history = self._history
        generation = self._cluster.next_generation()
        intent = history.plan(history.deployed, self._previous, action=action, values=names, generation=generation)
        self._cluster.store_intent(intent)

    def _find_successor(self, names: Sequence[str]) -> Machine:
        """Wait until the other nodes are in sync, and return the best primary among them. Raise DeployError."""
        staying = [machine for machine in self._cluster.running if machine.name not in names]
        self._cluster.wait_until_healthy(staying)
        return self._cluster.successor(staying)

    def _end_membership(self, name: str, names: Sequence[str]) -> None:
        """Remove a member, and stop its node. Its Caddy passes visitors on until the machine is turned off."""
        cluster = self._cluster
        successor = self._find_successor(names)
        if cluster.wait_for_primary().name in names:
            successor.manage("litefs_promote")
        if name in cluster.members:
            successor.manage("litefs_members", f"--remove={name}")
            cluster.read_status()
        for machine in cluster.machines:
            if machine.name == name:
                machine.change("stop")
                machine.change("remove_dns")

    def _install(self) -> Release:
        """Install the deployed release without the machines."""
        cluster = self._cluster
        remaining = self._remaining.machines
        cluster.restrict_to(self._remaining)
        with self._console.step("Checking the remaining machines"):
            preflight.check_machines(cluster)
        installing.enroll_machines(cluster, installing.cluster_secrets(cluster), set(self._nodes) - set(remaining))
        directory = self._deployment.temporary
        release = installing.install_stored(cluster, self._console, self._history.deployed, directory, remaining)
        self._dns.update_machines(release)
        return release

    def _switch(self, release: Release, action: str, names: Sequence[str] = ()) -> None:
        intent = self._history.plan(release.id, self._previous, action=action, values=names)
        switch = Switch(self._cluster, self._console, release, intent)
        switch.begin()
        if switch.is_needed:
            switch.one_by_one()
        else:
            switch.verify()
        switch.complete(self._cluster.machines)
        finish(self._cluster, self._console, release, self._dns)
