"""Read the LITEFS dictionary into LiteFSSettings and report every mistake in it."""

import difflib
import hashlib
import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from litefs_django.conf import validators
from litefs_django.conf.conflicts import find_conflicts
from litefs_django.conf.settings import (
    DIRECTORIES_DATABASE,
    REQUIRED,
    AlertsConfig,
    ClusterConfig,
    DatabaseConfig,
    LiteFSSettings,
    MetricsConfig,
    Node,
)
from litefs_django.system.errors import DEVELOPMENT_HINT, SettingProblem, SettingsError

_PORTS = ("http_port", "relay_port")
_LEASE_TTL = 3.0  # seconds
# No other node waits for the lease of a single one, which must keep it while its machine is overloaded.
_LEASE_TTL_ALONE = 30.0
_SECRET_URLS = ('LITEFS["ALERTS"]', 'LITEFS["ALERTS"]["URLS"]', 'LITEFS["ALERTS"]["HEARTBEAT_URL"]')


def parse_settings(raw: object, databases: Mapping[str, object]) -> LiteFSSettings:
    """Return the settings from LITEFS and the NAME of each database on LiteFS, by alias.

    Raise SettingsError with every problem found.
    """
    _refuse_consul(raw)
    problems: list[SettingProblem] = []
    litefs = _Section("LITEFS", raw, problems)
    cluster = litefs.read(ClusterConfig, {"this_name": socket.gethostname()})
    nodes = _read_nodes(litefs, cluster["this_name"])
    is_listed = isinstance(raw, Mapping) and "NODES" in raw
    is_named = isinstance(raw, Mapping) and "NODE" in raw
    defaults: dict[str, object] = {
        "run_path": None,  # it depends on MOUNT_PATH, and is filled in below
        "leader_election": "raft" if is_listed and cluster["primary"] is None else "static",
        "lease_ttl": _LEASE_TTL if is_listed else _LEASE_TTL_ALONE,
        "synchronous_mode": is_listed,
        "litefs_yml": {},
    }
    found = litefs.read(LiteFSSettings, defaults)
    metrics = _read_section(litefs, "METRICS", MetricsConfig, '{"ADDRESSES": ["10.0.0.9"]}')
    alerts = _read_section(litefs, "ALERTS", AlertsConfig, '{"MAIL_ADMINS": True}')
    # Only now are all keys known: a section collects those that were read from it.
    litefs.reject_unknown_keys()
    if found["run_path"] is None:
        # Each node on a machine has its own MOUNT_PATH, and so gets its own RUN_PATH.
        digest = hashlib.sha256(str(found["mount_path"]).encode()).hexdigest()[:12]
        found["run_path"] = Path("/run/litefs_django") / digest
    settings = LiteFSSettings(
        cluster=ClusterConfig(nodes=nodes, is_listed=is_listed, is_named=is_named, **cluster),
        databases=_read_databases(databases, found["mount_path"], problems),
        metrics=metrics,
        alerts=alerts,
        is_lease_ttl_set=isinstance(raw, Mapping) and raw.get("LEASE_TTL") is not None,
        is_max_waiting_requests_set=isinstance(raw, Mapping) and raw.get("MAX_WAITING_REQUESTS") is not None,
        **found,
    )
    if settings.has_fixed_primary and cluster["primary"] is None and len(nodes) == 1:
        settings = replace(settings, cluster=replace(settings.cluster, primary=nodes[0].name))
    find_conflicts(settings, problems)
    if problems:
        raise SettingsError(problems)
    return settings


def _refuse_consul(raw: object) -> None:
    if not isinstance(raw, Mapping):
        return
    key = "LEADER_ELECTION" if raw.get("LEADER_ELECTION") == "consul" else "CONSUL"
    if key == "LEADER_ELECTION" or key in raw:
        hint = (
            'Stop all nodes, remove "LEADER_ELECTION" and "CONSUL", and set "SECRET": the nodes then elect their '
            "primary with Raft, and a failover takes seconds and loses nothing. Or keep Consul, and start LiteFS "
            "yourself: see 'Add the app to your own LiteFS' in the documentation."
        )
        raise SettingsError([SettingProblem("E004", f'LITEFS["{key}"]', "litefs_run does not use Consul.", hint)])


def _read_nodes(litefs: _Section, this_name: str) -> tuple[Node, ...]:
    # The ports at the top of LITEFS are the defaults for each node.
    ports = litefs.read(Node, only=_PORTS)
    only_this = {this_name: {"ADDRESS": "127.0.0.1"}}
    nodes: list[Node] = []
    for name, raw in litefs.take("NODES", validators.mapping, only_this, '{"web1": {"ADDRESS": "10.0.0.1"}}').items():
        section = _Section(f'LITEFS["NODES"]["{name}"]', raw, litefs.problems)
        example = "1 to 63 letters, digits, '.', '_' or '-' that begin and end with a letter or digit"
        section.convert(section.path, name, validators.node_name, None, example)
        nodes.append(Node(name=name, **section.read(Node, ports)))
        section.reject_unknown_keys()
    return tuple(nodes)


def _read_section[T](litefs: _Section, key: str, declared: type[T], example: str) -> T | None:
    """Return the dictionary under `key` as an object of the dataclass `declared`, or None if there is none."""
    raw = litefs.take(key, validators.mapping, None, example)
    if raw is None:
        return None
    section = _Section(f'LITEFS["{key}"]', raw, litefs.problems)
    found = declared(**section.read(declared))
    section.reject_unknown_keys()
    return found


def _read_databases(
    databases: Mapping[str, object], mount_path: Path, problems: list[SettingProblem]
) -> tuple[DatabaseConfig, ...]:
    """Return the databases with a valid NAME. Add a problem for each other one."""
    aliases: dict[str, str] = {}
    # "default" first, because another alias of the same file is the one to remove.
    for alias, raw in sorted(databases.items(), key=lambda database: database[0] != "default"):
        name = str(raw)
        hint = f"Write a file name like 'db.sqlite3', or a path directly on LITEFS[\"MOUNT_PATH\"] {str(mount_path)!r}."
        if not isinstance(raw, (str, Path)):
            reason = "is not a str or pathlib.Path"
        elif validators.is_in_memory_name(name):
            reason = validators.database_name_problem(name)
            hint += " Django's test runner uses in-memory databases whatever NAME is."
        else:
            if Path(name).parent == mount_path:
                name = Path(name).name
            elif Path(name).is_absolute():
                hint += (
                    f" If LiteFS is mounted on {str(Path(name).parent)!r}, set that as MOUNT_PATH. {DEVELOPMENT_HINT}"
                )
            reason = validators.database_name_problem(name)
            if name == DIRECTORIES_DATABASE.name:
                reason = 'is the database of LITEFS["SHARED_DIRECTORIES"]'
            elif name in aliases:
                reason = f'is also the file of DATABASES["{aliases[name]}"]'
                hint = (
                    f'For a read replica, remove DATABASES["{alias}"] and its router, and set LITEFS["READS"]. '
                    "For different data, use another file."
                )
        if reason:
            problems.append(SettingProblem("E007", f'DATABASES["{alias}"]["NAME"]', f"{str(raw)!r} {reason}.", hint))
        else:
            aliases[name] = alias
    return tuple(DatabaseConfig(alias=alias, name=name) for name, alias in aliases.items())


class _Section:
    """One dictionary of the settings. Invalid values are added to `problems` and replaced by their defaults."""

    def __init__(self, path: str, raw: object, problems: list[SettingProblem]) -> None:
        self.path = path
        self.problems = problems
        self._keys: list[str] = []
        self._raw: Mapping[Any, Any] = self.convert(path, raw, validators.mapping, {}, "a dict")

    def read(
        self, declared: type, defaults: Mapping[str, Any] | None = None, only: Collection[str] = ()
    ) -> dict[str, Any]:
        """Return the value of each field that the dataclass declares with `setting`; of `only` these if given."""
        found = {}
        for field in fields(declared):
            declaration = field.metadata.get("declaration")
            if declaration and (not only or field.name in only):
                key = declaration.key or field.name.upper()
                default = (defaults or {}).get(field.name, field.default)
                found[field.name] = self.take(key, declaration.read, default, declaration.example)
        return found

    def take(self, key: str, read: Callable[[object], object], default: Any, example: str) -> Any:
        """Return the converted value of `key`, or the default."""
        self._keys.append(key)
        path = f'{self.path}["{key}"]'
        if key in self._raw:
            return self.convert(path, self._raw[key], read, default, example)
        if default is REQUIRED:
            self.problems.append(SettingProblem("E005", path, "is missing.", f"Write {example}."))
        return default

    def convert(self, path: str, value: object, read: Callable[[object], object], default: Any, example: str) -> Any:
        """Return `read(value)`. If that fails, add a problem that shows no secret, and return the default."""
        try:
            return read(value)
        except (TypeError, ValueError) as error:
            code = "E003" if isinstance(error, TypeError) else "E004"
            shown = _as_shown(value, is_secret=read is validators.secrets or path in _SECRET_URLS)
            hint = f"Write {example}."
            if value is None:
                hint += f" os.environ.get() returns None for a variable that is not set. {DEVELOPMENT_HINT}"
            self.problems.append(SettingProblem(code, path, f"{shown} {error}.", hint))
            return default

    def reject_unknown_keys(self) -> None:
        for key in self._raw:
            if key not in self._keys:
                near = difflib.get_close_matches(str(key).upper(), self._keys, n=1)
                hint = f"Did you mean {near[0]!r}?" if near else f"The keys are: {', '.join(self._keys)}."
                if key == "PRIORITY":
                    hint = 'Set it for a node in LITEFS["NODES"].'
                self.problems.append(SettingProblem("E002", f'{self.path}["{key}"]', "is not a known key.", hint))


def _as_shown(value: object, *, is_secret: bool) -> str:
    """Return an invalid value for its message. Collections may contain secrets, and URLs passwords."""
    if value is None:
        return "None"
    if is_secret or isinstance(value, (Mapping, list, tuple, set)):
        return "The value"
    return repr(validators.redacted(value) if isinstance(value, str) else value)
