"""Problems of a node on a site's own LiteFS. The settings list no other nodes."""

from collections.abc import Iterator

from litefs_django.conf.own_litefs import RUN_PATH_HINT, missing_route, run_path_problem
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.conf.validators import redacted
from litefs_django.health.facts import Facts
from litefs_django.health.replication import connection_problems
from litefs_django.health.rules import Problem, Rule


def own_litefs_problems(facts: Facts) -> Iterator[Problem]:
    (report,) = facts.reports
    name = report.name
    if report.info is None:
        fix = 'Check that your LiteFS runs, and that LITEFS["HTTP_PORT"] is the port of http.addr in litefs.yml.'
        yield Rule.NODE_DOWN.problem(f"{name}: {report.error}", name, fix)
        return
    if not report.is_primary:
        yield from replica_problems(facts.settings, report.info.primary, report.lag, facts.forwarding_error)
    if problem := run_path_problem(facts.settings):
        yield Rule.WRITES_FAIL.problem(f"{name}: {problem}", name, RUN_PATH_HINT)
    if facts.settings.backup:
        message = 'LITEFS["BACKUP"] saves nothing, because you start LiteFS yourself.'
        yield Rule.NOT_BACKED_UP.problem(message, name, "Remove it, and save copies with `manage.py litefs_export`.")
    if facts.settings.shared_directories:
        message = 'LITEFS["SHARED_DIRECTORIES"] are not mounted, because you start LiteFS yourself.'
        yield Rule.NODE_FAULT.problem(message, name, "Remove this setting, and use another storage for these files.")
    for database in facts.settings.databases:
        position = report.positions.get(database.name)
        if position is None or position.is_deletion:
            message = f"{database.name} does not exist on {name} yet."
            yield Rule.NO_DATABASE.problem(message, name, "Run `manage.py litefs_migrate` on the primary.")


def replica_problems(
    settings: LiteFSSettings, followed: str | None, lag: float | None, forwarding_error: str | None = None
) -> Iterator[Problem]:
    name = settings.cluster.this_name
    problems = list(connection_problems(settings, name, followed, lag))
    yield from problems
    primary = settings.cluster.find_primary(followed)
    if primary is None or problems:
        return
    message = f"{name} cannot send requests to the primary, {primary.name!r}"
    if fix := missing_route(settings, primary):
        yield Rule.SERVER_UNREACHABLE.problem(f"{message}.", name, fix)
    elif forwarding_error:
        yield Rule.SERVER_UNREACHABLE.problem(
            f"{message}, at {redacted(primary.url or '')} ({forwarding_error}).",
            name,
            'Check LITEFS["PRIMARY_URL"], and that this server runs with LiteFSMiddleware.',
        )
