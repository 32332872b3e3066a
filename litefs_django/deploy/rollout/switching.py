"""Makes the machines serve a release that is installed on them (DESIGN.md, "Switching")."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from http import HTTPStatus

from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.visit import Response, page_problem
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.failures import describe_failures
from litefs_django.deploy.machines.health import is_caddy_running
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.holding import holding, primary_and_replicas
from litefs_django.deploy.rollout.starting import await_server
from litefs_django.system.waiting import wait_for

_READY_TIMEOUT = 60.0  # seconds
_MEMBER_TIMEOUT = 120.0


def can_forward_page(cluster: Cluster, release: Release) -> bool:
    """True if replicas can forward the page to the primary. If not, it can fail there in any release."""
    primary = cluster.primary
    if primary is None or len(cluster.data_nodes) == 1 or not primary.facts.serving:
        return False
    try:
        return is_caddy_running(primary) and not find_page_problem(primary, release)
    except Unreachable:
        return False


def find_page_problem(machine: Machine, release: Release) -> str:
    """Request CHECK_PATH on the machine. Return what is wrong with it, or ""."""
    return page_problem(partial(_status_of, machine, release), release.domain, release.check_path)


def _status_of(machine: Machine, release: Release, path: str) -> Response:
    status, _, location = machine.ask("status_of", release.domain, path).partition(" ")
    return Response(int(status or 0), location)


def needing_restart(machines: Sequence[Machine], release: Release) -> list[Machine]:
    def is_changed(machine: Machine) -> bool:
        return machine.facts.fingerprint != release.fingerprint or machine.facts.has_old_variables

    return list(filter(is_changed, machines))


def can_restart(cluster: Cluster, running: Sequence[Machine], machine: Machine) -> bool:
    """Return True if the cluster keeps its majority without this machine. A single node has no choice."""
    return len(cluster.members) <= 1 or cluster.has_majority({*running} - {machine, *cluster.absent})


def _serves_everywhere(cluster: Cluster, release: Release) -> bool:
    """Return True if nodes run, and each of them serves this release with the highest generation."""

    def serves(machine: Machine) -> bool:
        is_switched = machine.facts.current == release.id and machine.facts.generation == cluster.generation
        return is_switched and (machine.is_witness or bool(machine.facts.serving))

    return bool(cluster.running and cluster.generation) and all(map(serves, cluster.running))


class Switch:
    """Carries out an intent, and chooses its generation. `is_needed` is False if all nodes serve the release already.

    Call `begin`, then one of `verify`, `one_by_one` and `together`, then `complete`. An `environment` replaces the
    site's variables.
    """

    def __init__(
        self,
        cluster: Cluster,
        console: Console,
        release: Release,
        intent: Intent,
        environment: Environment | None = None,
    ) -> None:
        self._cluster = cluster
        self._console = console
        self.release = release
        self._running = cluster.running  # the primary last; `complete` adds those that it starts
        self._environment = environment
        self.is_needed = intent.changes_data or environment is not None or not _serves_everywhere(cluster, release)
        if not self.is_needed:
            generation = cluster.generation
        elif intent.changes_data:
            # A change of the data also publishes its generation minus 1, so it needs two.
            generation = cluster.next_generation() + 1
        else:
            generation = cluster.next_generation()
        self._intent = replace(intent, generation=generation, origin=intent.origin or cluster.origin_of(release))

    def begin(self) -> None:
        """Store the intent, and give each machine the variables and the release's configuration."""
        self._cluster.store_intent(self._intent)
        self._cluster.share_environment(self._environment)
        self._cluster.each(lambda machine: machine.change("configure", self.release.id))

    def verify(self) -> None:
        """Check machines that are switched already. An earlier deploy may have ended because its page fails."""
        self._await(self._running)

    def one_by_one(
        self, *, primary_first: bool = False, needs_health: bool = True, migrated: Collection[Machine] = ()
    ) -> None:
        """Switch without a pause. For some seconds, both releases serve.

        The `migrated` machines had no unapplied migration in the trial. The primary migrates anyway, for post_migrate.
        """
        # Normally the primary is last. But replicas cannot pass their check while it fails to serve the page.
        primary_first = primary_first or not can_forward_page(self._cluster, self.release)
        machines = self._running[::-1] if primary_first else self._running
        with self._console.step(f"Switching {names(machines)}"):
            for machine in machines:
                if needs_health:
                    self._cluster.wait_until_healthy(self._running)
                is_migrated_replica = machine in migrated and machine is not self._cluster.primary
                function = "switch_migrated" if is_migrated_replica else "switch_and_end_hold"
                self._cluster.each(partial(self._switch, function=function), [machine], may_die=True)
                self._await([machine])

    def together(
        self, title: str, while_held: Callable[[], None] = lambda: None, aliases: Sequence[str] | None = None
    ) -> None:
        """Stop the old release everywhere before the new one migrates these databases, while requests wait."""

        def switch(machine: Machine) -> None:
            machine.change("switch_and_publish", *self._intent.switch_arguments)

        with self._console.step(title):
            with holding(self._cluster, self._console, self._running, aliases, release=self.release.id):
                while_held()
                self._cluster.each(switch, self._running, may_die=True)
            self._await(self._running)

    def _switch(self, machine: Machine, function: str = "switch_and_end_hold") -> None:
        machine.change_and_read_facts(function, *self._intent.switch_arguments)

    def complete(self, machines: Sequence[Machine]) -> None:
        """Start those of these machines that are not running, restart the nodes that need it, and add new voters."""
        cluster = self._cluster
        cluster.each(lambda node: node.change("publish_and_start_timers", str(self._intent.generation)), may_die=True)
        stopped = [machine for machine in machines if machine not in self._running]
        self._start([machine for machine in stopped if machine.name in cluster.members])
        # A node accepts a new member only once it has started with that one in NODES.
        self._restart_changed()
        new = [machine for machine in machines if machine.name not in cluster.members]
        self._start([machine for machine in new if machine in stopped])
        voters = [machine for machine in new if machine.name not in self.release.readers]
        for machine in voters:
            with self._console.step(f"Adding {machine.name} to the members"):
                self._add_member(machine)
                self._await_joining([machine])
        cluster.drop_leaving_variables(self.release.id)

    def _start(self, machines: Sequence[Machine]) -> None:
        def start(machine: Machine) -> None:
            self._switch(machine)
            machine.change("restart")

        if machines:
            with self._console.step(f"Starting {names(machines)}"):
                self._cluster.each(start, machines, may_die=True)
                self._await_joining(machines)
                self._running += machines

    def _restart_changed(self) -> None:
        """Restart the nodes whose litefs_run has other settings or packages than the release."""
        cluster = self._cluster
        cluster.each(Machine.read_facts, self._running, may_die=True)
        changed = needing_restart(self._running, self.release)
        if any(machine.facts.has_other_lease for machine in changed):
            with self._console.step("Restarting all nodes at once, because they must have the same LEASE_TTL"):
                cluster.each(lambda node: node.change("restart"), changed, may_die=True)
                self._await(changed)
        elif changed:
            with self._console.step(f"Restarting {names(changed)}"):
                self._restart_one_by_one(changed)

    def _restart_one_by_one(self, machines: list[Machine]) -> None:
        cluster = self._cluster
        # Each restart can lose a machine, or change the primary, which restarts last.
        while machines := [machine for machine in machines if machine not in cluster.absent]:
            machine = min(machines, key=lambda node: node is cluster.primary)
            if not can_restart(cluster, self._running, machine):
                self._console.note(
                    f"Warning: litefs_run was not restarted on {names(machines)}, because the cluster would lose its "
                    "majority. It keeps its old settings and version. Deploy again when all machines are up."
                )
                return
            cluster.wait_until_healthy(self._running)
            cluster.each(lambda node: node.change("restart"), [machine], may_die=True)
            self._await([machine])
            machines.remove(machine)

    def _add_member(self, machine: Machine) -> None:
        errors = []

        def add() -> bool:
            try:
                machine.manage("litefs_members", f"--add={machine.name}", release=self.release.id)
            except Unreachable:
                raise
            except DeployError as error:  # the node may not be connected yet
                errors.append(error)
                return False
            return True

        if not wait_for(add, _MEMBER_TIMEOUT, pause=1):
            raise errors[-1]
        self._cluster.read_status()

    def _await(self, machines: Sequence[Machine]) -> None:
        """Raise NotServing unless the machines serve the release."""

        def await_start(machine: Machine) -> None:
            if machine.is_witness:
                self._await_vote(machine)
            elif (state := await_server(machine, self._intent.generation, self._console)) != "serving":
                raise self._as_failure(machine, "does not start", may_have_exited=state != "failed")

        self._cluster.each(await_start, machines, may_die=True)
        # Only now: a replica forwards the page to the primary's server.
        ready = (*self._cluster.members, *self.release.readers)
        servers = [machine for machine in machines if not machine.is_witness and machine.name in ready]
        # The primary first: the first request may take long, as for Wagtail's thumbnails.
        for group in primary_and_replicas(self._cluster, servers):
            self._cluster.each(self._check_page, group, may_die=True)

    def _await_vote(self, witness: Machine) -> None:
        """Wait until a witness votes, some seconds after its start. Until then, no other node may stop."""

        def votes() -> bool:
            lease = witness.read_status().lease
            return lease is not None and lease.votes

        if witness.name not in self._cluster.members:
            return
        if not wait_for(votes, _READY_TIMEOUT):
            raise self._as_failure(witness, "does not vote", may_have_exited=True)

    def _await_joining(self, machines: Sequence[Machine]) -> None:
        """Like `_await`, but cause no rollback: the other machines serve the release."""
        try:
            self._await(machines)
        except NotServing as error:
            raise DeployError(f"{error} The other machines keep running it.") from error

    def _check_page(self, machine: Machine) -> None:
        def is_ready() -> bool:
            return _status_of(machine, self.release, "/litefs/readiness").status == HTTPStatus.OK

        if not wait_for(is_ready, _READY_TIMEOUT):
            raise self._as_failure(machine, "does not become ready")
        if problem := find_page_problem(machine, self.release):
            raise self._as_failure(machine, problem)

    def _as_failure(self, machine: Machine, problem: str, *, may_have_exited: bool = False) -> NotServing:
        """Return the error with the reason why litefs_run has exited, or else with the log."""
        reason = describe_failures([machine]) if may_have_exited else ""
        reason = reason or f"Log of {machine.name}:\n{machine.ask('recent_log', '80')}"
        return NotServing(f"{reason}\n\nRelease {self.release.id} {problem} on {machine.name}.")
