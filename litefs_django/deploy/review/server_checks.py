"""Findings about caches, queues and channel layers that expect a server, such as Redis, on the site's own machine."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence

from litefs_django.checks.local_data_scan import match_local_server
from litefs_django.conf.plain_values import find_texts
from litefs_django.deploy.common.fix import Fix, adding
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.findings import Finding, listing
from litefs_django.deploy.review.written_checks import as_lost_queue, huey_class

DATABASE_CACHE = "litefs_django.cache.DatabaseCache"
_SESSIONS = "django.contrib.sessions"
_LAYERS = "CHANNEL_LAYERS"
_WITH_SERVERS = re.compile("CACHES|CHANNEL|BROKER|CELERY|DJANGO_HUEY|RQ_|Q_CLUSTER")
_SHARED_SERVER = "Run {package} on another machine that all machines reach, and set its address in the settings."


def check_local_servers(project: Project) -> Iterator[Finding]:
    """Report what expects its server on the same machine (E119). Caches and sessions can move into the database."""
    caches = _local_caches(project)
    if fix := replace_caches(project):
        message = f"{listing(caches.values() or ['SESSION_ENGINE'])}: the site expects a server on its own machine."
        hint = f"Use a server that all machines reach. Or use the database, and add to {project.file}:"
        yield Finding.with_fix("E119", message, hint, fix)
    if _has_local_huey(project.loaded) and not _is_provided(project, "redis-server", "HUEY"):
        yield as_lost_queue(project, "E119", "HUEY: the queue expects redis-server on the site's own machine.")
    queues: dict[str, list[str]] = {}
    layers: dict[str, list[str]] = {}
    for name, place, text in project.loaded.texts():
        is_replaced = place.startswith(tuple(caches.values()))
        if _WITH_SERVERS.search(name) and not is_replaced and _is_lacking(project, name, text):
            found = layers if name == _LAYERS else queues
            found.setdefault(_server_package(text), []).append(place)
    yield from (_as_queue_without_server(project, package, places) for package, places in queues.items())
    yield from (_as_layer_without_server(project, package, places) for package, places in layers.items())


def replace_caches(project: Project) -> Fix | None:
    """Return the lines that move the caches and the sessions from a local server into the database."""
    lines = []
    caches = _local_caches(project)
    for alias, place in caches.items():
        # Each alias has its own table, because clear() empties it.
        table = f"django_cache_{re.sub('[^a-zA-Z0-9]', '_', alias)}"
        lines.append(f"{place} |= {json.dumps({'BACKEND': DATABASE_CACHE, 'LOCATION': table, 'OPTIONS': {}})}")
    if lines:
        lines.insert(0, "# Instead of a server on localhost. It lacks Redis's own methods, like lock() and ttl().")
    if _has_local_sessions(project, caches) and project.loaded.has_app(_SESSIONS):
        lines.append(f'SESSION_ENGINE = "{_SESSIONS}.backends.db"')
    return Fix(settings=lines) if lines else None


def _local_caches(project: Project) -> dict[str, str]:
    """Return the place of each cache in a local server by its alias, unless a queue uses the cache's connection."""
    loaded = project.loaded
    of_queues = {text for name, place, text in loaded.texts() if _WITH_SERVERS.search(name) and _names_cache(place)}
    return {
        alias: f"CACHES[{json.dumps(alias)}]"
        for alias, cache in loaded.values.get("CACHES", {}).items()
        if alias not in of_queues
        if any(_is_lacking(project, "CACHES", text) for _, text in find_texts("", cache.get("LOCATION")))
    }


def _names_cache(place: str) -> bool:
    """Return True for an option like RQ_QUEUES["default"]["USE_REDIS_CACHE"]."""
    return not place.startswith("CACHES") and "redis" in place.rpartition("[")[2].lower()


def _has_local_sessions(project: Project, caches: Mapping[str, str]) -> bool:
    """Return True if the sessions are in one of these caches, or directly in a Redis on the same machine."""
    values = project.loaded.values
    engine = str(values.get("SESSION_ENGINE"))
    if engine in (f"{_SESSIONS}.backends.cache", f"{_SESSIONS}.backends.cached_db"):
        return values.get("SESSION_CACHE_ALIAS", "default") in caches
    addresses = [text for name, _, text in project.loaded.texts() if name.startswith("SESSION_REDIS")]
    return "redis" in engine and any(_is_lacking(project, "SESSION_ENGINE", text) for text in addresses)


def _as_queue_without_server(project: Project, package: str, places: Sequence[str]) -> Finding:
    message = f"{listing(places)}: the site expects {package} on its own machine."
    choices = [
        _SHARED_SERVER.format(package=package),
        "Move the tasks to a queue in the database, such as Django's tasks or Huey. See 'Run background tasks and "
        "cron jobs' in the documentation.",
    ]
    if not project.is_cluster:
        return _with_installation(project, message, choices, package, "Install it there. Its data has no backup.")
    choices.append(f'Deploy to only one machine, with "{package}" in "PACKAGES".')
    message += " Each machine would have its own, so a change of the primary would lose the waiting tasks."
    return Finding("E119", message, _one_of(choices))


def _as_layer_without_server(project: Project, package: str, places: Sequence[str]) -> Finding:
    message = f"{listing(places)}: the channel layer expects {package} on the site's own machine."
    where = "Install it on each machine. Only the primary's is in use." if project.is_cluster else "Install it there."
    return _with_installation(project, message, [_SHARED_SERVER.format(package=package)], package, where)


def _with_installation(project: Project, message: str, choices: Sequence[str], package: str, advice: str) -> Finding:
    hint = _one_of([*choices, f"{advice} Add to {project.file}:"])
    return Finding("E119", message, hint, [adding("PACKAGES", [package])])


def _one_of(choices: Sequence[str]) -> str:
    return "\n\t- ".join(["Choose one of these:", *choices])


def _is_lacking(project: Project, setting: str, text: str) -> bool:
    """Return True if a text in this setting is the address of a local server that the machines do not provide."""
    return bool(match_local_server(text)) and not _is_provided(project, _server_package(text), setting)


def _is_provided(project: Project, package: str, setting: str) -> bool:
    # A channel layer keeps nothing that the next primary needs.
    return package in project.deploy.packages and (not project.is_cluster or setting == _LAYERS)


def _has_local_huey(loaded: LoadedSettings) -> bool:
    """Return True if Huey's queue is in Redis on localhost, which is its default."""
    if not re.fullmatch(r"huey\..*Redis\w*Huey", huey_class(loaded)):
        return False
    own = loaded.values.get("HUEY") or {}
    options = {**own, **(own.get("connection") or {})}
    if options.get("immediate") or options.get("connection_pool"):
        return False
    return bool(match_local_server(str(options.get("url") or options.get("host") or "localhost")))


def _server_package(address: str) -> str:
    """Return the system package of the server that this URL or address seems to name."""
    if "amqp" in address:
        return "rabbitmq-server"
    if "11211" in address or "memcache" in address:  # Memcached's default port
        return "memcached"
    return "redis-server"
