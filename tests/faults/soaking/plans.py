"""The random combination of activities, faults and moment in each round. It depends only on the seed."""

import itertools
import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from tests.faults.false_health import WRITE_TIMEOUT
from tests.faults.faults import KINDS, NOTICED, RESTART
from tests.faults.soaking.activities import ACTIVITIES, MIGRATION
from tests.faults.soaking.ledgers import TENANTS
from tests.support.node import DATABASE
from tests.support.readers import KINDS as READS

POWER_CUT = "power: one node"
BLACKOUT = "power: all nodes"
SWITCHOVER = "role: switchover"
SLOW_COPY = "slow-copy"
PAGE_CACHE = "page-cache"
READERS = "readers"
KILLED_DIRECTORIES = "killed-directories"
OPTIONAL = (*ACTIVITIES, SLOW_COPY, PAGE_CACHE, READERS, KILLED_DIRECTORIES)

_PAIRS = 8  # of simultaneous faults, per pass through all kinds
_LENGTHS = [(0.1, 3.0), (3.0, 12.0), (3.0, 12.0), (WRITE_TIMEOUT + 3, WRITE_TIMEOUT + 10)]  # of a fault, in seconds
# Their effect depends most on the moment, so every other round has one of them.
_SUDDEN = ("network: one node cut off", "network: one node sends nothing", "kill: litefs", POWER_CUT, SWITCHOVER)
# After these, the primary may never return.
_DEADLY = ("kill: all", POWER_CUT, BLACKOUT)
_READ_SECONDS = [(0.02, 0.1), (0.1, 0.4), (0.4, 1.0), (0.02, 1.0)]


class Moment(Enum):
    ANY = "at a random time"
    BEFORE = "just before the commit or command"
    TRANSACTION_FILE = "while LiteFS stores the transaction"
    DATABASE_FILE = "while LiteFS writes to the database"
    AFTER = "just after the activities"


@dataclass(frozen=True, slots=True)
class Reading:
    """The pages that visitors request from each node, without a pause."""

    seconds: tuple[float, float]
    kinds: Sequence[str]

    def __str__(self) -> str:
        shortest, longest = self.seconds
        return f"{READERS} ({shortest:g} to {longest:g} s, {', '.join(self.kinds)})"


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    number: int
    faults: Sequence[str]
    hits_primary: bool  # with the first fault
    length: float
    moment: Moment
    activities: Mapping[str, str]  # by database
    conditions: Sequence[str]  # SLOW_COPY, PAGE_CACHE and KILLED_DIRECTORIES
    switches_before: bool
    switches_after: bool
    has_open_transactions: bool
    reading: Reading | None = None
    has_few_writes: bool = False
    loses_primary: bool = False  # for good: a machine with an empty disk replaces it once the others work

    def __str__(self) -> str:
        target = "the primary" if self.hits_primary else "a replica"
        steps = [str(self.reading)] if self.reading else []
        if self.has_few_writes:
            steps.append("few writes")
        if self.switches_before:
            steps.append("switchover")
        steps += self.conditions
        steps += [f"{activity} in {database}" for database, activity in self.activities.items()]
        steps.append(f"{' and '.join(self.faults)} ({target}, {self.length:.1f} s, {self.moment.value})")
        if self.loses_primary:
            steps.append("it never returns")
        if self.switches_after:
            steps.append("switchover")
        return f"{self.number}. {'; '.join(steps)}"


def draw_plans(seed: int, *, asgi: bool, without: Collection[str] = ()) -> Iterator[Plan]:
    """`without` removes some of OPTIONAL from the plans."""
    chance = random.Random(seed)
    all_faults = _draw_faults(random.Random(f"faults {seed}"), asgi=asgi)
    for number in itertools.count(1):
        is_sudden = number % 2 == 1
        # Activities excuse some errors and delays, so some rounds have none.
        is_plain = not is_sudden and chance.random() < 0.5
        faults = [chance.choice(_SUDDEN)] if is_sudden else next(all_faults)
        activities = {} if is_plain else _draw_activities(chance)
        shares = {SLOW_COPY: 0 if is_plain else 0.25, PAGE_CACHE: 0.5}
        plan = Plan(
            seed,
            number,
            faults,
            hits_primary=chance.random() < 0.75,
            length=_draw_length(chance, faults, is_sudden=is_sudden),
            moment=Moment.ANY if is_plain else chance.choices(list(Moment), [1, 3, 3, 2, 1])[0],
            activities={database: name for database, name in activities.items() if name not in without},
            conditions=[name for name, share in shares.items() if chance.random() < share and name not in without],
            switches_before=not is_plain and chance.random() < 0.5,
            switches_after=chance.random() < 0.5,
            # They block the registers and the activities.
            has_open_transactions=chance.random() < (0.7 if is_plain else 0.1),
        )
        if random.Random(f"directories {seed} {number}").random() < 0.5 and KILLED_DIRECTORIES not in without:
            plan = replace(plan, conditions=[*plan.conditions, KILLED_DIRECTORIES])
        yield _add_visitors(plan, has_readers=READERS not in without)


def _add_visitors(plan: Plan, *, has_readers: bool) -> Plan:
    """Choose the ordinary visitors, and whether they have to do without the primary's machine."""
    chance = random.Random(f"visitors {plan.seed} {plan.number}")
    reading = Reading(chance.choice(_READ_SECONDS), chance.choice([READS, *([kind] for kind in READS)]))
    # With a slow copy, the primary would be the second machine that is lost.
    is_deadly = len(plan.faults) == 1 and plan.faults[0] in _DEADLY and SLOW_COPY not in plan.conditions
    return replace(
        plan,
        reading=reading if chance.random() < 0.8 and has_readers else None,
        has_few_writes=chance.random() < 0.4,
        loses_primary=chance.random() < 0.85 and is_deadly and (plan.hits_primary or BLACKOUT in plan.faults),
    )


def _draw_activities(chance: random.Random) -> dict[str, str]:
    """The default database has the visitors' rows, so nothing replaces it."""
    return {
        DATABASE: chance.choices([MIGRATION, "large-rows", "shrink"], [4, 2, 1])[0],
        chance.choice(TENANTS): chance.choice([name for name in ACTIVITIES if name != MIGRATION]),
    }


def _draw_length(chance: random.Random, faults: Sequence[str], *, is_sudden: bool) -> float:
    length = chance.uniform(1.0, 12.0) if is_sudden else chance.uniform(*chance.choice(_LENGTHS))
    extension = chance.choice([0, NOTICED])
    return length + extension if "disk: hangs" in faults else length


def _draw_faults(chance: random.Random, *, asgi: bool) -> Iterator[list[str]]:
    """Yield all kinds alone and some pairs, in random order, repeatedly."""
    kinds = [kind for kind in (*KINDS, POWER_CUT) if not asgi or kind != "kill: worker"]
    while True:
        pairs: list[list[str]] = []
        while len(pairs) < _PAIRS:
            pair = chance.sample([kind for kind in kinds if kind != RESTART], 2)
            if pair[0].partition(":")[0] != pair[1].partition(":")[0]:
                pairs.append(pair)
        draws = [[kind] for kind in (*kinds, BLACKOUT, BLACKOUT, BLACKOUT)] + pairs
        chance.shuffle(draws)
        yield from draws
