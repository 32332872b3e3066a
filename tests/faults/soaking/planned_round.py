"""A round that follows a `Plan`: activities on the ledgers, and faults at one of their moments."""

import math
import os
import random
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial

import psutil

from litefs_django.cluster.peers.control import ask
from litefs_django.directories.database import NAME as DIRECTORIES
from litefs_django.system.errors import LiteFSError
from tests.faults.false_health import watch_health
from tests.faults.faults import KINDS, may_lose
from tests.faults.rounds import HOLD, SETTLING, Round, at_once
from tests.faults.soaking.activities import ACTIVITIES, MIGRATION, Attempt
from tests.faults.soaking.audit import audit, check_backup
from tests.faults.soaking.clients import Server, Worker
from tests.faults.soaking.files import FileOwner
from tests.faults.soaking.judges import find_errors, find_stale
from tests.faults.soaking.ledgers import TENANTS, Ledgers
from tests.faults.soaking.machines import change_boot_id, cut_power, start_slow_copy
from tests.faults.soaking.migrations import add_migration
from tests.faults.soaking.page_cache import wait_for_change
from tests.faults.soaking.plans import (
    BLACKOUT,
    KILLED_DIRECTORIES,
    PAGE_CACHE,
    POWER_CUT,
    SLOW_COPY,
    SWITCHOVER,
    Moment,
    Plan,
)
from tests.faults.soaking.promises import (
    ON_ALL_NODES,
    Span,
    documented_pause,
    find_pauses,
    probe_writes,
    watch_for_lone_primary,
)
from tests.faults.table import ALLOWANCE, BESIDE_READERS, PLANNED_CHANGE
from tests.support.node import DATABASE, Node
from tests.support.readers import Readers
from tests.support.visitor import Outcome, Visitor, now

# Seconds.
_QUIET = 1.5  # of traffic before a fault, and after its repair
_PREPARING = 15.0  # for which a fault waits for an activity
_HOLDING = 4.0  # for which an activity waits for the other; the database's timeout is 5
_AIMING = 3.0  # for which a fault waits for its moment
_COPYING = 10.0  # in addition to SETTLING, if a node may have to copy the large databases
_RETRYING = 60.0  # after the recovery, until an activity or a switchover must have succeeded
_FEW_WRITES = 1.0  # between two writes of a client, in a round with few
_LATE_PAGE = 0.3  # between a commit and its response

_WATCHED = {Moment.TRANSACTION_FILE: "ltx", Moment.DATABASE_FILE: "database"}  # in LiteFS's directory of a database


def _slowness() -> float:
    """Return how many processes wait for each core, and at least 1."""
    return max(1.0, os.getloadavg()[0] / len(os.sched_getaffinity(0)))


class PlannedRound(Round):
    def __init__(self, ledgers: Ledgers, plan: Plan) -> None:
        fault = plan.faults[0] if len(plan.faults) == 1 else "two at once"
        super().__init__(ledgers.cluster, fault, random.Random(f"{plan.seed} {plan.number}"))
        self.name = f"round{plan.number}"
        self.plan = plan
        self.ledgers = ledgers
        self.verdicts: list[bool] = []  # of litefs_status, while writes failed
        # Without the primary and its standby, the others wait for one of them.
        self.needs_ended = len(plan.faults) > 1 or BLACKOUT in plan.faults or SLOW_COPY in plan.conditions
        self._is_synchronous = self.cluster.nodes[0].litefs["SYNCHRONOUS_MODE"]
        self._pool = ThreadPoolExecutor()
        self._activities: list[Future[None]] = []
        self._announced = {database: threading.Event() for database in plan.activities}
        self._released = threading.Event()  # lets the activities take the step that they have announced
        self._recovered = math.inf
        self._calm = math.inf  # from then on, no call may fail
        self._busy: list[Span] = []  # times at which requests may find the database locked
        self._writing: list[Span] = []  # times at which an activity may keep the writer lock of the default database
        self._saved: list[float] = []  # times at which the primary has acknowledged a write
        self._harmed: set[Node] = set()
        self.longest_pause = 0.0
        self.file_owners = [FileOwner(f"{self.name}-{number}") for number in range(2)]

    def play(self) -> None:
        first_call = len(self.ledgers.calls)
        open_for = _QUIET + self.plan.length if self.plan.has_open_transactions else 0
        visitors, clients, pause = (2, 3, 4 * _FEW_WRITES) if self.plan.has_few_writes else (18, 6, 0.1)
        found: list[str] = []
        with self.reporting("not repaired"):
            with (
                self._pool,
                self._disturbing_caches(),
                self.playing(visitors=visitors, clients=clients, pause=pause, quiet=_QUIET, open_for=open_for),
            ):
                self.in_thread(partial(watch_health, self, self.verdicts))
                self.in_thread(partial(watch_for_lone_primary, self, self._harmed))
                self.in_thread(self._read_pages)
                self.in_thread(self._write_with_late_pages)
                probe_writes(self, self._write_interval, self._saved)
                self._disturb()
            found.extend(audit(self.ledgers))
            found.extend(self._audit_files())
            # After a restart of all nodes, only the former primary's disk can prove that the others are no old images.
            check_backup(self.ledgers, may_refuse=BLACKOUT in self.plan.faults and self.plan.loses_primary)
        calls = self.ledgers.calls[first_call:]
        found += [*find_errors(calls, self._calm), *find_stale(calls), *self._find_slow(), *self._find_pauses()]
        self.problems += [each for each in found if self._is_synchronous or not each.startswith(("lost", "stale"))]

    @contextmanager
    def reporting(self, kind: str) -> Iterator[None]:
        """Turn an exception into a finding, so that the soak test keeps the logs and continues."""
        try:
            yield
        except AssertionError as error:
            first_line = str(error).partition("\n---")[0]
            self.problems.append(f"{kind}: {first_line[:1000]}")
        except Exception:
            self.problems.append(f"{kind}: {traceback.format_exc()}")

    def _audit_files(self) -> Iterator[str]:
        self.cluster.wait_equal(DIRECTORIES)
        for owner in self.file_owners:
            for node in self.cluster.data_nodes:
                yield from owner.find_lost(node.media)
            for node in self.cluster.data_nodes:
                owner.visit([node], self.chance)
            yield from owner.judge(self._calm)

    def _find_slow(self) -> list[str]:
        limit = SETTLING + _COPYING if self.plan.activities or SLOW_COPY in self.plan.conditions else SETTLING
        if self.plan.reading:
            limit += BESIDE_READERS
        limit *= _slowness()
        return [f"slow to settle: {seconds:.1f} s, not {limit:.1f}" for seconds in self.settling if seconds > limit]

    @property
    def _write_interval(self) -> float:
        return _FEW_WRITES if self.plan.has_few_writes else 0.1

    def _find_pauses(self) -> Iterator[str]:
        """Compare each time without a write with the manual. Apart from the faults, there are only switchovers."""
        beside = BESIDE_READERS if self.plan.reading else 0.0
        if self.plan.has_open_transactions:
            beside += max(HOLD)
        for (began, ended), seconds in find_pauses(self._saved, self._writing):
            self.longest_pause = max(self.longest_pause, seconds)
            figure = PLANNED_CHANGE
            if ended > self.began and began < self._recovered:
                figure = documented_pause(self.plan.faults, hits_primary=self.plan.hits_primary)
                if SLOW_COPY in self.plan.conditions:
                    figure = math.inf  # that node is the second one to fail
            limit = figure + beside + self._write_interval + ALLOWANCE * _slowness()
            if seconds > limit:
                yield f"long pause: no write for {seconds:.1f} s from {began:.2f}, not {limit:.1f}"

    # Before the faults

    def _read_pages(self) -> None:
        reading = self.plan.reading
        if reading is not None:
            with self.reporting("no pages"), Readers(self.cluster.data_nodes, 3, reading.seconds, reading.kinds):
                self.stopping.wait()

    def _write_with_late_pages(self) -> None:
        """Keep a forwarded write between its commit and its response, where a repeat would save it twice."""
        chance = random.Random(f"{self.name} late pages")
        pause = _FEW_WRITES if self.plan.has_few_writes else 0.02
        while not self.stopping.wait(pause):
            replicas = [node for node in self.cluster.data_nodes if not node.node_file.has_valid_lease()]
            visitor = Visitor(self.new_visitor().name, service=self.service)  # `calm_after` would end the delay
            write = self.note(visitor.write(chance.choice(replicas), "commit-first", _LATE_PAGE))
            if write.outcome is not Outcome.ACKNOWLEDGED:
                self.stopping.wait(_LATE_PAGE)

    @contextmanager
    def _disturbing_caches(self) -> Iterator[None]:
        with ExitStack() as stack:
            for node in self.cluster.data_nodes if PAGE_CACHE in self.plan.conditions else ():
                arguments = map(str, [node.mount, node.data, self.chance.random()])
                process = subprocess.Popen([sys.executable, "-m", "tests.faults.soaking.page_cache", *arguments])
                stack.enter_context(process)
                stack.callback(process.kill)
            yield

    def _disturb(self) -> None:
        for node in self.cluster.data_nodes:
            self.in_thread(partial(self._use_ledgers, self.ledgers.servers[node]))
            self.in_thread(partial(self._use_ledgers, self.ledgers.busy[node]))
        for owner in self.file_owners:
            self.in_thread(partial(self._use_file, owner))
        for database in sorted(set(TENANTS) - self.ledgers.open):
            call = Attempt(self.ledgers, self.primary, database, self.chance, None).recreate()
            assert not call.error, call
        if KILLED_DIRECTORIES in self.plan.conditions:
            self._kill_directories()
        if self.plan.switches_before:
            self._switch_over()
        copying = start_slow_copy(self, self.ledgers) if SLOW_COPY in self.plan.conditions else None
        if copying:
            self._harmed.add(copying)
        self.primary = self.cluster.primary
        targets = self._choose_targets(copying)
        if self.plan.loses_primary:
            self.lost_machines.append(self.primary)
        if MIGRATION in self.plan.activities.values():
            add_migration(self.cluster.directory)
        self._activities = [self._pool.submit(self._pursue, database) for database in self.plan.activities]
        try:
            with self._at_the_moment(targets[0]):
                self._busy.append((self.began, now()))
                self.began = now()
                for kind, node in zip(self.plan.faults, targets, strict=False):
                    self._cause(kind, node)
        finally:
            self._released.set()
        time.sleep(self.plan.length)

    def _kill_directories(self) -> None:
        """Kill the process of each node's shared directory during an upload through that node."""
        began = now()
        owner = FileOwner(f"{self.name}-killed")
        self.file_owners.append(owner)
        for node in self.cluster.data_nodes:
            owner.visit([node], self.chance)
            (process,) = node.processes("directories")
            duration = owner.uses[-1].began - owner.uses[-2].began
            visit = self._pool.submit(owner.visit, [node], self.chance)
            time.sleep(self.chance.uniform(0, duration))
            process.kill()
            visit.result()
            node.wait_for(lambda: not process.is_running(), "the process has ended")  # noqa: B023
            node.wait_ready()
        self.cluster.wait_settled()
        self._busy.append((began, now()))

    def _use_ledgers(self, client: Server | Worker) -> None:
        chance = random.Random(f"{self.name} {client.name}")
        pause = 4 * _FEW_WRITES if self.plan.has_few_writes else 0.25
        with self.reporting("client failed"):
            while not self.stopping.wait(chance.uniform(0, pause)):
                self.ledgers.visit(client, chance)

    def _use_file(self, owner: FileOwner) -> None:
        chance = random.Random(owner.name)
        pause = 4 * _FEW_WRITES if self.plan.has_few_writes else 0.5
        with self.reporting("client failed"):
            while not self.stopping.wait(chance.uniform(0, pause)):
                owner.visit(self.cluster.data_nodes, chance)

    def _choose_targets(self, copying: Node | None) -> list[Node]:
        replicas = self.cluster.others(self.primary)
        self.chance.shuffle(replicas)
        if copying and any(kind.endswith(("application", "worker")) for kind in self.plan.faults):
            replicas.remove(copying)  # its server has not started
        return [self.primary, *replicas] if self.plan.hits_primary else [*replicas, self.primary]

    # The activities

    def _pursue(self, database: str) -> None:
        """Try the activity until it succeeds. Like a deploy, repeat a migration on each new primary."""
        activity = self.plan.activities[database]
        chance = random.Random(f"{self.plan.seed} {self.name} {database}")
        done_on = None
        while not self.stopping.wait(0.2):
            is_last = now() > self._recovered
            node = next((node for node in self.cluster.data_nodes if node.node_file.has_valid_lease()), None)
            if node is not None and node is not done_on:
                began = now()
                announce = partial(self._announce, database)
                call = ACTIVITIES[activity](Attempt(self.ledgers, node, database, chance, announce))
                self._busy.append((began, now()))
                if database == DATABASE:
                    self._writing.append((began, now()))
                done_on = None if call.error else node
                assert done_on or now() < self._recovered + _RETRYING, call
            if done_on and (is_last or activity != MIGRATION or not self._released.is_set()):
                return

    def _announce(self, database: str) -> None:
        self._announced[database].set()
        if self.plan.moment not in (Moment.ANY, Moment.AFTER):
            self._released.wait(_HOLDING)

    # The faults

    @contextmanager
    def _at_the_moment(self, node: Node) -> Iterator[None]:
        """Wait for the plan's moment on this node. If the faults allow it, LiteFS stays there during the block."""
        moment = self.plan.moment
        litefs = node.litefs_process()
        self._wait_for_activities()
        is_held = False
        if moment in _WATCHED:
            database = self.chance.choice([DATABASE, *self.plan.activities])
            name = _WATCHED[moment]
            if moment is Moment.DATABASE_FILE and node is self.primary:
                name = self.chance.choice([name, "wal"])  # there, only a checkpoint changes the database's file
            self._released.set()
            if wait_for_change([node.data / "dbs" / database / name], _AIMING):
                is_held = all(kind.startswith(("kill", "power", "network")) for kind in self.plan.faults)
            else:
                print("   the moment did not come", flush=True)
        if is_held:
            litefs.suspend()
        try:
            yield
        finally:
            if is_held:
                with suppress(psutil.NoSuchProcess):
                    litefs.resume()

    def _wait_for_activities(self) -> None:
        if self.plan.moment is Moment.ANY:
            time.sleep(self.chance.uniform(0, _AIMING))
        elif self.plan.moment is Moment.AFTER:
            wait(self._activities, _PREPARING)
        else:
            for announced in self._announced.values():
                announced.wait(_PREPARING)

    def _cause(self, kind: str, node: Node) -> None:
        self.may_lose |= not self._is_synchronous and may_lose(kind, is_primary=node is self.primary)
        if kind in ON_ALL_NODES or kind == "network: two nodes cut off from each other":
            self._harmed.update(self.cluster.nodes)
        elif kind != SWITCHOVER:
            self._harmed.add(node)
        if kind == POWER_CUT:
            cut_power(self, self.ledgers, [node])
        elif kind == BLACKOUT:
            cut_power(self, self.ledgers, self.cluster.nodes)
            change_boot_id(self.cluster.directory)
        elif kind == SWITCHOVER:
            self._released.set()
            self._try_to_promote(self.cluster.standby)
        else:
            KINDS[kind](self, node)
        print(f"   {time.strftime('%X')} ({now():.2f}) {kind}, {node.name}", flush=True)

    def _try_to_promote(self, node: Node) -> bool:
        began = now()
        try:
            ask(node.run_path, "promote", timeout=_RETRYING, node=node.name)
        except LiteFSError as error:
            print(f"   {node.name} was not promoted: {error}", flush=True)
            return False
        finally:
            self._busy.append((began, now()))
        return True

    def _switch_over(self) -> None:
        """Prefer the former primary, whose connections have seen the most."""
        replicas = self.cluster.replicas
        node = self.primary if self.primary in replicas else self.chance.choice(replicas)
        self.cluster.wait_for(partial(self._try_to_promote, node), f"{node.name} is promoted", _RETRYING)
        self.cluster.wait_settled()

    # After the faults

    def _recover(self) -> None:
        super()._recover()
        self._recovered = now()
        for activity in self._activities:
            activity.result(timeout=4 * _RETRYING)
        self._wait_for_replicas()
        if self.plan.switches_after:
            self._switch_over()
        at_once([partial(self.wait_working, node) for node in self.cluster.data_nodes])
        self._calm = now()
        moments = [*self.disturbance.moments, *self._busy]
        self.disturbance = replace(self.disturbance, began=min(moments)[0], settled=self._calm, moments=moments)

    def _wait_for_replicas(self) -> None:
        """Wait until each node has what the primary has now. A replica also answers while it lags, by forwarding."""
        primary = self.cluster.wait_settled()
        goals = {database: primary.position(database) for database in (*self.ledgers.open, DIRECTORIES)}

        def lagging() -> list[str]:
            found = []
            for node in self.cluster.data_nodes:
                for database, goal in goals.items():
                    position = node.position(database)
                    if goal is None or position is None or position.txid < goal.txid:
                        found.append(f"{database} on {node.name}")
            return found

        self.cluster.wait_for(lambda: not lagging(), lambda: f"replication continues: {lagging()}", _RETRYING)
