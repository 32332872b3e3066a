"""The problem of servers that refuse requests. It is one problem of the cluster, because a crowd hits all nodes."""

from __future__ import annotations

from collections.abc import Iterator

from litefs_django._litefs.health.deploy_commands import LOGS, with_command
from litefs_django._litefs.health.facts import Facts
from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.overload import add_up

_MIN_REFUSED = 10  # in a minute, on all nodes together
_LISTED_VIEWS = 3
_MIN_SHARE = 0.01
_HANGING_FIX = (
    "The log has the stacks of the views that hang. Give a timeout to the call in which they wait, and check the "
    "service behind it."
)


def overloaded_nodes(facts: Facts) -> list[str]:
    """Return the nodes that refuse requests. A few refusals count only if views hang."""
    refusing = {name: status.overload for name, status in facts.supervisors.items() if status.overload.refused}
    total = add_up(refusing.values())
    return sorted(refusing) if total.refused >= _MIN_REFUSED or total.hanging else []


def load_problems(facts: Facts) -> Iterator[Problem]:
    names = overloaded_nodes(facts)
    if not names:
        return
    total = add_up(facts.supervisor(name).overload for name in names)
    requests = "1 request" if total.refused == 1 else f"{total.refused} requests"
    message = f"The site is overloaded: {', '.join(names)} refused {requests} in the last minute."
    if total.hanging:
        views = [f"{view} ({count})" for view, count in total.hanging.items()]
        message += f" Requests hang for more than 30 s in: {', '.join(views[:_LISTED_VIEWS])}."
    if all_seconds := sum(total.seconds_by_view.values()):
        shares = {view: seconds / all_seconds for view, seconds in total.seconds_by_view.items()}
        views = [f"{view} ({share:.0%})" for view, share in shares.items() if share >= _MIN_SHARE]
        message += f" Views that took the time: {', '.join(views[:_LISTED_VIEWS])}."
    yield Rule.OVERLOADED.problem(message, fix=with_command(_HANGING_FIX, LOGS) if total.hanging else "")
