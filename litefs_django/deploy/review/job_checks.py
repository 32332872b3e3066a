"""Findings about periodic jobs in the settings that SCHEDULE lacks."""

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from litefs_django.conf.plain_values import find_texts
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.cron_times import as_calendar_events
from litefs_django.deploy.review.findings import Finding, listing

_FUNCTION = re.compile(r"(?P<module>[a-zA-Z_][\w.]*)[.:](?P<name>[a-zA-Z_]\w*)")
_PLACEHOLDER = re.compile(r"<\w+>")  # `as_plain` puts this in place of an object, like "<timedelta>"


class _Job(NamedTuple):
    function: str  # the dotted path
    code: str | None  # None if an argument is an object
    times: list[str]


def settings_with_beat_entries(loaded: LoadedSettings) -> set[str]:
    return {name for name, record in _records(loaded) if isinstance(record, dict) and _is_beat_entry(record)}


def _is_beat_entry(record: Mapping[str, Any]) -> bool:
    """Return True for a periodic task whose time only Celery can interpret: an object or a number."""
    return "task" in record and "schedule" in record and not as_calendar_events(str(record["schedule"]))


def check_schedule(project: Project) -> Iterator[Finding]:
    """Warn about jobs with a crontab's time in the settings, unless a worker or SCHEDULE names them (W131)."""
    loaded = project.loaded
    commands = [*project.deploy.workers, *project.deploy.schedule]
    names = set()
    schedule: dict[str, str] = {}
    notes = []
    for name, record in _records(loaded):
        job = _find_missing_job(record, commands)
        if job is None:
            continue
        names.add(name)
        if job.code is None:
            notes.append(f"# Add {job.function} yourself. One of its arguments is an object that cannot be printed.")
            continue
        code = job.code
        for when in job.times:
            # The command is the key in SCHEDULE. For a further time, "; pass" makes a new key that runs the same code.
            while _as_command(code) in schedule:
                code += "; pass"
            schedule[_as_command(code)] = when
    # The classes of django-cron have their times in their code.
    if loaded.values.get("CRON_CLASSES") and loaded.has_app("django_cron") and "runcrons" not in " ".join(commands):
        schedule["runcrons --silent"] = "minutely"
        names.add("CRON_CLASSES")
    if _queues_mail(loaded) and "send_queued_mail" not in " ".join(commands):
        schedule["send_queued_mail"] = "minutely"
        names.add("POST_OFFICE")
    if names:
        fix = Fix(schedule=schedule, settings=notes)
        message = f"{listing(names)}: nothing on the machines runs these jobs."
        yield Finding.with_fix("W131", message, f"If no worker runs them, add to {project.file}:", fix)


def _queues_mail(loaded: LoadedSettings) -> bool:
    """Return True if django-post-office keeps mail in the database until its command sends it."""
    options = loaded.values.get("POST_OFFICE", {})
    sends_itself = options.get("CELERY_ENABLED") or options.get("DEFAULT_PRIORITY") == "now"
    return loaded.has_app("post_office") and not sends_itself


def _find_missing_job(record: list[Any] | dict[str, Any], commands: list[str]) -> _Job | None:
    """Return the job that a record describes, unless one of the commands seems to run it.

    A job is a record with a crontab's time and a dotted path, in any order. For example, an entry of CRONJOBS:
    ("0 4 * * *", "django.core.management.call_command", ["clearsessions"]).
    """
    values = record.values() if isinstance(record, dict) else record
    texts = [value for value in values if isinstance(value, str)]
    times = next(filter(None, map(as_calendar_events, texts)), None)
    function = next(filter(None, map(_FUNCTION.fullmatch, texts)), None)
    if not times or not function:
        return None
    module = function["module"]
    name = function["name"]
    args, kwargs = _arguments_of(record)
    # SCHEDULE would name a management command itself, without call_command.
    words = [str(args[0])] if name == "call_command" and args else [module, name]
    for command in commands:
        if all(re.search(rf"\b{re.escape(word)}\b", command) for word in words):
            return None
    if any(_PLACEHOLDER.fullmatch(text) for _, text in find_texts("", [args, kwargs])):
        return _Job(function[0], None, times)
    arguments = list(map(repr, args))
    if kwargs:
        arguments.append(f"**{kwargs!r}")
    return _Job(function[0], f"from {module} import {name}; {name}({', '.join(arguments)})", times)


def _arguments_of(record: list[Any] | dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional arguments and the keywords of a job. In a list, only their types show them."""
    values = [record.get("args"), record.get("kwargs")] if isinstance(record, dict) else record
    args = next((value for value in values if isinstance(value, list)), [])
    kwargs = next((value for value in values if isinstance(value, dict)), {})
    return args, kwargs


def _as_command(code: str) -> str:
    # In double quotes, the code's own quotes stay readable.
    quoted = shlex.quote(code) if re.search(r'["\\]', code) else f'"{code}"'
    return f"shell --no-imports -c {quoted}"


def _records(loaded: LoadedSettings) -> Iterator[tuple[str, Any]]:
    """Yield each list and dictionary in the settings, after the name of its setting."""
    for name, value in loaded.values.items():
        if not name.startswith(("LITEFS", "_")):
            yield from ((name, record) for record in _containers(value))


def _containers(value: object) -> Iterator[object]:
    if isinstance(value, list | dict):
        yield value
        for item in value.values() if isinstance(value, dict) else value:
            yield from _containers(item)
