"""The machines together: which of them answer, what they run, and whether the cluster is ready for the next step."""

import getpass
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.intent import DEPLOY, Intent, Origin, as_unfinished
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster_status import NOT_RUNNING
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.facts import Facts, Retired
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.health.rules import Problem, Rule, join_by_cause
from litefs_django.litefs.positions import Position
from litefs_django.system.threads import run_in_thread
from litefs_django.system.waiting import wait_for

_HEALTH_TIMEOUT = 60.0  # seconds


class Cluster:
    """The machines of one deployment. The properties use the last facts and status, and ask no machine.

    `connect` reads the facts, and `read_status` the status. A machine that stops answering moves from `machines` to
    `absent`. The functions that `each` runs in threads must not change `machines`: `each` does that after all of
    them have ended.
    """

    def __init__(self, deploy: DeploySettings, console: Console) -> None:
        self.deploy = deploy
        self.layout = deploy.layout
        self.machines = [
            Machine(name, destination, is_witness=name in deploy.witnesses, layout=self.layout)
            for name, destination in deploy.machines.items()
        ]
        self.absent: dict[Machine, Unreachable] = {}
        self.status = NOT_RUNNING
        self.is_abandoning = False  # True once the owner has given up the lost machines (commands/removing.py)
        self._console = console
        self._take_lock: Callable[[Machine], None] | None = None  # None unless `connect` was called with a stack

    def connect(self, stack: ExitStack | None = None) -> None:
        """Read the facts of the machines. With a `stack`, lock them until it closes."""
        first = None
        if stack is not None:
            self._take_lock = partial(Machine.lock, token=secrets.token_hex(8), owner=_owner(), stack=stack)
            first = self._lock_first()

        def connect(machine: Machine) -> None:
            with self._noting_absence(machine):
                machine.resolve()
                if stack is not None and machine is not first:
                    self.lock(machine)
                machine.read_facts()

        self.each(connect)
        self.machines = [machine for machine in self.machines if machine not in self.absent]

    def _lock_first(self) -> Machine | None:
        """Lock and return the first machine by name that answers.

        Two deploys that begin together both ask this machine first, so one of them stops before it has any lock.
        """
        for machine in sorted(self.machines, key=lambda machine: machine.name):
            with self._noting_absence(machine):
                machine.resolve()
                self.lock(machine)
                return machine
        return None

    def lock(self, machine: Machine) -> None:
        """Lock a machine with this command's token, also again after a reboot. Call `connect` with a stack first."""
        assert self._take_lock is not None
        self._take_lock(machine)

    @contextmanager
    def _noting_absence(self, machine: Machine) -> Iterator[None]:
        try:
            yield
        except Unreachable as error:
            self.absent[machine] = error

    def find(self, name: str) -> Machine:
        """Return the machine of this name. Raise DeployError if there is none, or if it does not answer."""
        for machine in (*self.machines, *self.absent):
            if machine.name == name:
                if machine in self.absent:
                    raise DeployError(str(self.absent[machine]))
                return machine
        raise DeployError(f"There is no node {name!r}. Choose from: {', '.join(self.deploy.machines)}.")

    def require_primary(self) -> Machine:
        """Read the status until it shows a primary, and return that. Raise DeployError after a timeout."""
        self.wait_until_healthy([])
        assert self.primary is not None
        return self.primary

    def wait_for_primary(self) -> Machine:
        """Like `require_primary`, but trust the last status if it shows one."""
        return self.primary or self.require_primary()

    def require_all(self, command: str) -> None:
        """Raise DeployError unless all nodes run, and are in sync."""
        down = [*self.absent, *(machine for machine in self.machines if machine not in self.running)]
        if down:
            raise DeployError(f"{command} needs all nodes, but {down[0]} is down. Start it, or replace it.")
        self.wait_until_healthy(self.machines)

    def is_too_old(self, release: str) -> bool:
        """Return True if this stored release cannot run beside this version."""
        return any(machine.facts.is_old_release(release) for machine in self.machines)

    def has_majority(self, machines: Iterable[Machine]) -> bool:
        """Return True if these machines include most of the voters. Before a status is read, all count as voters."""
        voters = [machine for machine in machines if machine.name in self.members]
        return 2 * len(voters) > len(self.members)

    def give_up(self, machine: Machine, reason: Unreachable) -> None:
        """Count a machine as absent from now on."""
        self.absent[machine] = reason
        with suppress(ValueError):  # the threads of `status` may each notice it
            self.machines.remove(machine)

    def restrict_to(self, deploy: DeploySettings) -> None:
        """Continue with only the machines of these settings."""
        self.deploy = deploy
        self.machines = [machine for machine in self.machines if machine.name in deploy.machines]
        self.absent = {machine: error for machine, error in self.absent.items() if machine.name in deploy.machines}

    def successor(self, machines: Iterable[Machine]) -> Machine:
        """Return the best primary among these: the present one, a standby, or the one with the most transactions."""

        def rank(machine: Machine) -> tuple[bool, bool, int]:
            txids = (position.txid for position in self.positions(machine).values())
            return machine is self.primary, machine.name in self.status.standbys, sum(txids)

        voters = [machine for machine in machines if machine.name in self.members]
        candidates = [machine for machine in voters if self.status.node(machine.name).candidate]
        if not candidates:
            raise DeployError("No remaining node that runs can be the primary.")
        return max(candidates, key=rank)

    def each[T](
        self, function: Callable[[Machine], T], machines: Iterable[Machine] | None = None, *, may_die: bool = False
    ) -> dict[Machine, T]:
        """Call a function for all machines at once. With `may_die`, go on without a minority that is unreachable."""
        if machines is None:
            machines = self.machines
        chosen = [machine for machine in machines if machine not in self.absent]
        futures = {machine: run_in_thread(partial(function, machine)) for machine in chosen}
        wait(futures.values())
        results = {}
        for machine, future in futures.items():
            try:
                results[machine] = future.result()
            except Unreachable as error:
                if not may_die or not self.has_majority(set(self.machines) - {machine}):
                    raise
                self.give_up(machine, error)
                self._console.note(f"{error}\nContinuing without {machine.name}.")
        return results

    @property
    def data_nodes(self) -> list[Machine]:
        return [machine for machine in self.machines if not machine.is_witness]

    @property
    def newest(self) -> Machine | None:
        """A machine that has taken part in the last deploy; None before the first one."""
        switched = [machine for machine in self.machines if machine.facts.generation]
        return max(switched, key=lambda machine: machine.facts.generation, default=None)

    @property
    def environment(self) -> Environment:
        """The site's variables. Those of a machine that has missed a switch do not count."""
        every = (machine.facts for machine in self.machines)
        return max(every, key=lambda facts: (facts.generation, facts.environment.serial), default=Facts()).environment

    def share_environment(self, new: Environment | None = None) -> None:
        """Give all machines the site's variables, or make `new` these. A server takes them at its next switch."""
        if new is not None:
            if (intent := self.intent) and intent.last_good not in ("", intent.target):
                new = new.keeping(self.environment, intent.last_good)  # a failure returns to that release
            highest = max(machine.facts.environment.serial for machine in self.machines)
            self._store_environment("use_environment", replace(new, serial=max(highest + 1, int(time.time()))))
        elif self.environment.serial:
            self._store_environment("write_environment", self.environment)

    def drop_leaving_variables(self, serving: str) -> None:
        """Remove the variables that only another release gets. The serial stays, because this one never had them."""
        if self.environment.leaving_release not in ("", serving):
            self._store_environment("write_environment", replace(self.environment, leaving={}, leaving_release=""))

    def _store_environment(self, function: str, environment: Environment) -> None:
        def store(machine: Machine) -> None:
            machine.change(function, data=environment.as_script())
            is_old = machine.facts.has_old_variables or machine.facts.environment.serial != environment.serial
            machine.facts = replace(machine.facts, environment=environment, has_old_variables=is_old)

        lacking = [machine for machine in self.machines if machine.facts.environment != environment]
        self.each(store, lacking, may_die=True)

    @property
    def retired(self) -> set[Retired]:
        """The machines that were removed or replaced, according to any machine."""
        return {entry for machine in self.machines for entry in machine.facts.retired}

    def is_outdated(self, machine: Machine) -> bool:
        """Return True if the machine has missed a switch, or the replacement of another machine."""
        generation = self.newest.facts.generation if self.newest else 0
        return machine.facts.generation < generation or not self.retired.issubset(machine.facts.retired)

    @property
    def is_locked_by_other(self) -> bool:
        return any(machine.is_locked_by_other for machine in self.machines)

    @property
    def intent(self) -> Intent | None:
        """The last operation, or None if no machine has an intent. It is done only if all copies say so."""
        copies = [machine.facts.intent for machine in self.machines if machine.facts.intent]
        if not copies:
            return None
        # Within a generation, an unfinished copy wins, and then one that has the undo of a restore. A deploy that needs
        # no switch keeps the generation.
        return max(copies, key=lambda it: (it.generation, not it.is_done, it.undo_second, it.began_at or 0))

    def origin_of(self, release: Release) -> Origin:
        """Return the last checkout that has deployed this release, or else the one that has packed it."""
        intent = self.intent
        found = intent and (intent.find_origin(release.id) or intent.find_origin(release.reduced_from))
        return found or Origin(commit=release.commit, has_changes=release.has_uncommitted_changes)

    @property
    def generation(self) -> int:
        """The highest one of a switch or an intent; 0 before the first deploy."""
        of_switches = [machine.facts.generation for machine in self.machines]
        of_intents = [machine.facts.intent.generation for machine in self.machines if machine.facts.intent]
        return max(of_switches + of_intents)

    def next_generation(self) -> int:
        # Also higher than that of an interrupted deploy, which only an absent machine may know.
        return max(self.generation + 1, int(time.time()))

    def store_intent(self, intent: Intent) -> None:
        """Store the intent on all machines. From now on, it also decides the advice after Ctrl-C."""

        def store(machine: Machine) -> None:
            machine.change("store_intent", intent.as_json())
            machine.facts = replace(machine.facts, intent=intent)

        self._console.may_repeat = not intent.is_done
        self.each(store, may_die=True)

    def mark_as_done(self) -> None:
        """End the operation. The warnings of a deploy are known from now on."""
        intent = self.intent
        assert intent is not None
        is_deploy = intent.action == DEPLOY and intent.began_at is not None
        known = sorted(self._console.repetitions.seen) if is_deploy else intent.known
        self.store_intent(replace(intent, is_done=True, known=known))

    @property
    def unfinished(self) -> Problem | None:
        """The operation that was begun and has not ended, with the command that finishes it."""
        if self.is_locked_by_other:
            return None
        if any(machine.facts.next_secret for machine in self.machines):
            return as_unfinished("change-cluster-secret", options=self._console.options)
        intent = self.intent
        if intent is None or intent.is_done:
            return None
        return as_unfinished(intent.action, intent.values, self._console.options)

    @property
    def running(self) -> list[Machine]:
        """The machines whose node answers, the primary last."""
        answering = [machine for machine in self.machines if self.answers(machine.name)]
        return sorted(answering, key=lambda machine: machine is self.primary)

    @property
    def primary(self) -> Machine | None:
        return next((machine for machine in self.machines if self.status.node(machine.name).role == "primary"), None)

    @property
    def members(self) -> Sequence[str]:
        """The nodes that vote. In a new cluster, these are all."""
        lease = self.status.lease
        return list(lease.voters if lease and lease.voters else self.deploy.machines)

    def answers(self, name: str) -> bool:
        return self.status.node(name).answers

    def positions(self, machine: Machine) -> dict[str, Position]:
        """Return the position of each database by the last status; none if the node has not answered."""
        texts = self.status.node(machine.name).positions or {}
        return {name: Position.parse(text) for name, text in texts.items()}

    def read_status(self) -> None:
        """Ask the machines in turn, until one has a running node. Those with the newest settings come first."""
        primary = self.primary  # by the last status
        self.status = NOT_RUNNING
        for machine in sorted(self.machines, key=lambda node: (-node.facts.generation, node is not primary)):
            try:
                status = machine.read_status()
            except Unreachable:
                continue
            if status.lease:
                self.status = status
                return

    def wait_until_healthy(self, machines: Sequence[Machine], timeout: float = _HEALTH_TIMEOUT) -> None:
        """Wait until these machines are in sync with a primary. Other problems do not stop a deploy."""
        if not wait_for(partial(self.poll_health, machines), timeout):
            raise DeployError(f"The cluster is not healthy, so the command has stopped:\n{self.list_problems()}")

    def poll_health(self, machines: Sequence[Machine]) -> bool:
        """Read the status. Return True if these machines are in sync with a primary."""
        self.read_status()
        names = [machine.name for machine in machines if machine not in self.absent]
        if self.primary is None or not all(map(self.answers, names)):
            return False
        return self.status.are_in_sync(name for name in names if name in self.members)

    @property
    def problems(self) -> list[Problem]:
        """The problems that litefs_status has found, except for `unfinished`."""
        return [problem for problem in self.status.problems if problem.rule is not Rule.UNFINISHED]

    def list_problems(self) -> str:
        """Return the lines of litefs_status about what is not healthy."""
        return "\n".join(f"- {problem.with_fix}" for problem in join_by_cause(self.problems))


def _owner() -> str:
    """Return the text that another deploy shows if it finds the machines locked."""
    user = "someone"
    with suppress(OSError, KeyError):
        user = getpass.getuser()
    return f"{user} on {socket.gethostname()} since {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
