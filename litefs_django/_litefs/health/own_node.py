"""Problems of a node on a site's own LiteFS. The settings list no other nodes."""

from __future__ import annotations

from collections.abc import Iterator

from litefs_django._litefs.config.own_litefs import missing_route
from litefs_django._litefs.health.facts import Facts
from litefs_django._litefs.health.replication import connection_problems
from litefs_django._litefs.health.rules import Problem, Rule


def own_litefs_problems(facts: Facts) -> Iterator[Problem]:
    (report,) = facts.reports
    name = report.name
    if report.info is None:
        fix = 'Check that your LiteFS runs, and that LITEFS["HTTP_PORT"] is the port of http.addr in litefs.yml.'
        yield Rule.NODE_DOWN.problem(f"{name}: {report.error}", name, fix)
        return
    if not report.is_primary:
        yield from _replica_problems(facts, name, report.info.primary, report.lag)
    for database in facts.settings.databases:
        if database.name not in report.positions:
            message = f"{database.name} does not exist on {name} yet."
            yield Rule.NO_DATABASE.problem(message, name, "Run `manage.py litefs_migrate` on the primary.")


def _replica_problems(facts: Facts, name: str, followed: str | None, lag: float | None) -> Iterator[Problem]:
    problems = list(connection_problems(facts.settings, name, followed, lag))
    yield from problems
    primary = facts.settings.find_primary(followed)
    if primary is None or problems:
        return
    if fix := missing_route(facts.settings, primary):
        yield Rule.SERVER_UNREACHABLE.problem(
            f"{name} cannot send requests to the primary, {primary.name!r}.", name, fix
        )
