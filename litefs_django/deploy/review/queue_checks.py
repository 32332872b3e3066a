"""Findings about task queues and schedulers that no entry of WORKERS runs."""

import json
import re
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from django.apps import apps

from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.findings import Finding, listing
from litefs_django.deploy.review.job_checks import settings_with_beat_entries
from litefs_django.system.paths import exists

# The management commands that run until they are stopped.
WORKER_COMMANDS = (
    *("run_huey", "djangohuey", "litefs_worker", "db_worker", "qcluster", "rqworker", "rundramatiq"),
    *("process_tasks", "runmailer", "runapscheduler"),
)
_KNOWN_WORKER = re.compile(rf"\b({'|'.join(WORKER_COMMANDS)}|celery)\b")
# Celery's scheduler runs as `celery beat`, or in a worker with --beat or -B. --without-heartbeat is another option.
_BEAT = r"(?<!heart)beat\b| -B\b"
_BEAT_DEFAULTS = {"beat_scheduler": "celery.beat:PersistentScheduler", "beat_schedule_filename": "celerybeat-schedule"}
_CELERY_MODULES = ("celery", "celery_app", "celeryapp")
_UNKNOWN_APP = "YOUR_APP"
_RQ_SERVER = ("URL", "HOST", "PORT", "DB", "UNIX_SOCKET_PATH", "USE_REDIS_CACHE", "SENTINELS")


class _Worker(NamedTuple):
    package: str
    command: str
    pattern: str  # matches each command that does the same work
    code: str = "W107"  # or W131 for a scheduler
    has_broker: bool = True  # False if it would connect to its default server, on localhost


def check_workers(project: Project) -> Iterator[Finding]:
    """Warn about each task queue without a worker (W107), and each scheduler that does not run (W131)."""
    missing = _missing_workers(project)
    # A script of the site may start the worker, and a second scheduler would run each job twice.
    unknown = [
        command
        for command in project.deploy.workers
        if not _KNOWN_WORKER.search(command) and not re.search(r"scheduler\b", command)
    ]
    for code, problem in (("W107", "no worker runs the tasks"), ("W131", "nothing runs the periodic jobs")):
        workers = [worker for worker in missing if worker.code == code]
        if not workers:
            continue
        message = f"{listing(worker.package for worker in workers)}: {problem}."
        fix = Fix(workers=[worker.command for worker in workers])
        if unknown:
            hint = f"If {listing(map(repr, unknown))} does, silence this check. Otherwise, add to {project.file}:"
            yield Finding(code, message, hint, fix.lines)
        elif any(_UNKNOWN_APP in command for command in fix.workers):
            hint = f"Add to {project.file}, with the module that creates your Celery app for {_UNKNOWN_APP}:"
            yield Finding(code, message, hint, fix.lines)
        elif not all(worker.has_broker for worker in workers):
            hint = (
                "Celery has no broker, and the machines have none on localhost. If the site uses Celery, set "
                f"CELERY_BROKER_URL to a server that all machines reach, and add to {project.file}:"
            )
            yield Finding(code, message, hint, fix.lines)
        else:
            yield Finding.with_fix(code, message, f"Add to {project.file}:", fix)


def check_beat_file(project: Project) -> Iterator[Finding]:
    """Find a scheduler of Celery that would store its times in the release, as it does by default (E112)."""
    beats = [command for command in project.deploy.workers if re.search(rf"celery\b.*({_BEAT})", command)]
    unplaced = [command for command in beats if not re.search(r" (--schedule|-[sS])", command)]
    if not unplaced:
        return
    _, app = _find_celery_app(project) or ("", None)
    names = [*project.loaded.values, *_options(project.loaded, "CELERY")]
    is_in_settings = any(re.search("beat_schedule(r|_filename)$", name.lower()) for name in names)
    in_code = [getattr(app.conf, name, None) for name in _BEAT_DEFAULTS] if app else []
    if not is_in_settings and set(in_code) <= {None, *_BEAT_DEFAULTS.values()}:
        message = f"{listing(map(repr, unplaced))} writes the file celerybeat-schedule, but the release is read-only."
        hint = f'In "WORKERS" of {project.file}, add --scheduler={_beat_scheduler(project.loaded)} to the command.'
        yield Finding("E112", message, hint)


def missing_commands(project: Project) -> list[str]:
    """Return the commands that WORKERS lacks, unless the owner has silenced their check."""
    return [worker.command for worker in _missing_workers(project) if not project.silences(worker.code)]


def _missing_workers(project: Project) -> list[_Worker]:
    loaded = project.loaded
    needed = [*_of_huey(loaded), *_of_tasks(loaded), *_of_rq(loaded), *_of_other_apps(loaded)]
    needed += [*_of_apscheduler(project), *_of_celery(project)]
    running = [*project.deploy.workers, *project.deploy.schedule]
    return [worker for worker in needed if not any(re.search(worker.pattern, command) for command in running)]


def _managed(package: str, name: str, *arguments: str, pattern: str = "", code: str = "W107") -> _Worker:
    """Return a worker that is a management command."""
    return _Worker(package, shlex.join(["python", "manage.py", name, *arguments]), pattern or rf"\b{name}\b", code)


def _options(loaded: LoadedSettings, name: str) -> Mapping[str, Any]:
    value = loaded.values.get(name)
    return value if isinstance(value, dict) else {}


def _of_huey(loaded: LoadedSettings) -> Iterator[_Worker]:
    if loaded.has_app("huey.contrib.djhuey") and not _options(loaded, "HUEY").get("immediate"):
        yield _managed("Huey", "run_huey", pattern=r"\b(run_huey|huey_consumer)\b")
    queues = _options(loaded, "DJANGO_HUEY").get("queues", {}) if loaded.has_app("django_huey") else {}
    default = _options(loaded, "DJANGO_HUEY").get("default")
    for name, options in queues.items():
        if not (isinstance(options, dict) and options.get("immediate")):  # it may be an instance
            pattern = _with_option("djangohuey", "--queue", name, is_default=name == default)
            yield _managed("django-huey", "djangohuey", f"--queue={name}", pattern=pattern)


def _with_option(command: str, option: str, value: str, *, is_default: bool) -> str:
    """Return the pattern of a command whose option has this value."""
    named = rf".*{option}[= ]['\"]?{re.escape(value)}(?![\w-])"
    return rf"\b{command}\b({named}|(?!.*{option}\b))" if is_default else rf"\b{command}\b{named}"


def _task_backends(loaded: LoadedSettings) -> dict[str, str]:
    return {alias: str(options.get("BACKEND")) for alias, options in _options(loaded, "TASKS").items()}


def _of_tasks(loaded: LoadedSettings) -> Iterator[_Worker]:
    """Yield a worker for each backend of Django's tasks that stores them in the database."""
    if loaded.has_app("django_tasks_db"):
        name = "litefs_worker"
    elif loaded.has_app("django_tasks.backends.database"):  # before django-tasks 0.12
        name = "db_worker"
    else:
        return
    for alias, backend in _task_backends(loaded).items():
        if backend.endswith(("ImmediateBackend", "DummyBackend", "RQBackend")):
            continue
        arguments = [] if alias == "default" else [f"--backend={alias}"]
        if loaded.values["TASKS"][alias].get("QUEUES", ["default"]) != ["default"]:
            arguments.append("--queue-name=*")  # a worker serves only "default" otherwise
        pattern = _with_option("(litefs|db)_worker", "--backend", alias, is_default=alias == "default")
        yield _managed("TASKS", name, *arguments, pattern=pattern)


def _of_rq(loaded: LoadedSettings) -> Iterator[_Worker]:
    """Yield a worker for each Redis server, because one worker has one connection."""
    if not loaded.has_app("django_rq"):
        return
    by_server: dict[str, list[str]] = {}
    for name, options in _options(loaded, "RQ_QUEUES").items():
        if options.get("ASYNC", True):
            by_server.setdefault(json.dumps([options.get(key) for key in _RQ_SERVER]), []).append(name)
    arguments = ["--with-scheduler"]
    for backend in _task_backends(loaded).values():
        if backend.endswith("RQBackend"):
            arguments = ["--with-scheduler", f"--job-class={backend.removesuffix('RQBackend')}Job"]
    for names in by_server.values():
        yield _managed("django-rq", "rqworker", *names, *arguments, pattern=r"\brq ?worker\b")


def _of_other_apps(loaded: LoadedSettings) -> Iterator[_Worker]:
    if loaded.has_app("django_q") and not _options(loaded, "Q_CLUSTER").get("sync"):
        yield _managed("django-q", "qcluster")
    if loaded.has_app("django_dramatiq") and "StubBroker" not in str(_options(loaded, "DRAMATIQ_BROKER").get("BROKER")):
        yield _managed("Dramatiq", "rundramatiq", pattern=r"\b(run)?dramatiq\b")
    if loaded.has_app("background_task"):
        yield _managed("django-background-tasks", "process_tasks")
    if any(text == "mailer.backend.DbBackend" for _, _, text in loaded.texts()):
        yield _managed("django-mailer", "runmailer", pattern=r"\b(runmailer|send_mail)\b")


def _of_apscheduler(project: Project) -> Iterator[_Worker]:
    """Yield the site's own command, since APScheduler has none. W016 reports a scheduler that starts with the site."""
    pattern = "*scheduler.py" if project.loaded.has_app("django_apscheduler") else "*apscheduler.py"
    names = sorted(path.stem for app in project.app_directories for path in app.glob(f"management/commands/{pattern}"))
    if names:
        yield _managed("APScheduler", names[0], pattern=rf"\b({'|'.join(names)})\b", code="W131")


def _of_celery(project: Project) -> Iterator[_Worker]:
    loaded = project.loaded
    if find_spec("celery") is None:  # a project's template may have settings for it
        return
    name, app = _find_celery_app(project) or (_UNKNOWN_APP, None)
    options = {key.lower(): value for key, value in {**loaded.values, **_options(loaded, "CELERY")}.items()}
    has_jobs = bool(settings_with_beat_entries(loaded) or (app and app.conf.beat_schedule))
    has_broker = any(options.get(key) for key in ("celery_broker_url", "broker_url"))
    if app is None and not has_jobs and not has_broker:
        return
    has_broker = has_broker or bool(app and app.conf.broker_url)
    if not any(value for key, value in options.items() if key.endswith("always_eager")):
        yield _Worker("Celery", f"celery --app={name} worker", r"celery\b.*\b(worker|multi)\b", has_broker=has_broker)
    if has_jobs or loaded.has_app("django_celery_beat"):
        is_chosen = any(key.endswith("beat_scheduler") for key in options)
        option = "" if is_chosen else f" --scheduler={_beat_scheduler(loaded)}"
        yield _Worker("Celery", f"celery --app={name} beat{option}", _BEAT, "W131", has_broker)


def _beat_scheduler(loaded: LoadedSettings) -> str:
    """Return a scheduler without a file. The default one's file would also repeat jobs after a failover."""
    has_app = loaded.has_app("django_celery_beat")
    return "django_celery_beat.schedulers:DatabaseScheduler" if has_app else "celery.beat:Scheduler"


def _find_celery_app(project: Project) -> tuple[str, Any] | None:
    """Return the value for --app, and the site's instance of Celery."""
    packages = {app.name: Path(app.path) for app in apps.get_app_configs() if Path(app.path) in project.app_directories}
    packages |= {path.parent.name: path.parent for path in project.directory.glob("*/__init__.py")}
    packages |= {path.parent.name: path.parent for path in project.directory.glob("src/*/__init__.py")}
    for package, directory in packages.items():
        for name in _CELERY_MODULES:
            if exists(directory / f"{name}.py"):
                with suppress(Exception):  # the worker reports it
                    import_module(f"{package}.{name}")
    celery = sys.modules.get("celery")
    if celery is None:
        return None
    found = {
        name if attribute in ("app", "celery") else f"{name}:{attribute}": value
        for name, module in sys.modules.copy().items()
        if type(module) is ModuleType and is_in_project(Path(vars(module).get("__file__") or "/"), project.root)
        for attribute, value in list(vars(module).items())
        if issubclass(type(value), celery.Celery)  # isinstance() would evaluate a lazy object
    }
    # Other modules import the instance. Prefer the one that seems to create it.
    return min(found.items(), key=lambda item: ("celery" not in item[0].partition(":")[0], item[0]), default=None)
