"""Find settings that are valid on their own, but not together, or not together with those that litefs_run sets."""

from collections.abc import Callable, Iterator, Mapping
from itertools import combinations
from pathlib import Path
from typing import Any, NamedTuple

from litefs_django.conf.settings import DEFAULT_PRIORITY, SECRET_EXAMPLE, LiteFSSettings, endpoint
from litefs_django.system.errors import SettingProblem

_WRITE_SECRET = f"Write {SECRET_EXAMPLE}."
_ELECT = 'Remove it. Or remove "PRIMARY" and "LEADER_ELECTION", so that the nodes elect their primary.'
_WRITE_URL = "Write the base URL of that node's application server, like 'http://10.0.0.1:8000'."


def find_conflicts(settings: LiteFSSettings, problems: list[SettingProblem]) -> None:
    """Add each conflict to `problems`, except those between settings that already have a problem."""
    for check, keys in _CHECKS:
        # The name of a nested setting begins with that of its top key.
        needed = tuple(_key(key) for key in keys)
        if not any(problem.setting.startswith(needed) for problem in problems):
            problems += check(settings)


def forwarding_problems(settings: LiteFSSettings) -> list[SettingProblem]:
    """Return the settings that LiteFSMiddleware needs and that are missing. A single node needs none."""
    problems: list[SettingProblem] = []
    mode = settings.forwarding
    if not settings.has_other_nodes or mode == "replay":
        return problems
    if mode == "forward" and not settings.secrets:
        message = "is missing. LiteFSMiddleware signs forwarded requests with it."
        problems.append(SettingProblem("E030", _key("SECRET"), message, _WRITE_SECRET))
    if settings.cluster.is_listed:
        message = f'is missing, and LITEFS["FORWARDING"] is {mode!r}.'
        for node in settings.cluster.data_nodes:
            key, url = ("URL", node.url) if mode == "forward" else ("PUBLIC_URL", node.public_url)
            if url is None:
                problems.append(SettingProblem("E031", _key("NODES", node.name, key), message, _WRITE_URL))
    return problems


def _key(*path: object) -> str:
    """Return a setting as users write it, like LITEFS["NODES"]["web1"]."""
    return "LITEFS" + "".join(f'["{key}"]' for key in path)


def _check_names(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    cluster = settings.cluster
    hint = f"The nodes are: {', '.join(sorted(node.name for node in cluster.nodes)) or 'none'}."
    for key, name in (("NODE", cluster.this_name), ("PRIMARY", cluster.primary)):
        if name is not None and cluster.get(name) is None:
            yield SettingProblem("E006", _key(key), f'{name!r} is not in LITEFS["NODES"].', hint)


def _check_ports(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    used: dict[tuple[str, int], str] = {}
    for node in settings.cluster.nodes:
        ports = [("RELAY_PORT", node.relay_port)]
        if node.url is not None:
            url_host, url_port = endpoint(node.url)
            if url_host == node.address.lower():
                ports.append(("URL", url_port))
        for key, port in ports:
            path = _key("NODES", node.name, key)
            first = used.setdefault((node.address.lower(), port), path)
            if first != path:
                message = f"{first} is also port {port} of {node.address}."
                yield SettingProblem("E006", path, message, "Give each its own port.")


def _check_primary(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    primary = settings.cluster.primary
    if settings.has_fixed_primary and primary is None:
        hint = 'Write the name of one of LITEFS["NODES"]. Or remove "LEADER_ELECTION", so that they elect one.'
        yield SettingProblem("E005", _key("PRIMARY"), "is missing.", hint)
    elif not settings.has_fixed_primary and primary is not None:
        message = f"is {primary!r}, but with LITEFS[\"LEADER_ELECTION\"] 'raft' the nodes elect their primary."
        yield SettingProblem(
            "E006", _key("PRIMARY"), message, "Remove it, or set LITEFS[\"LEADER_ELECTION\"] to 'static'."
        )


def _check_primary_url(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    if settings.cluster.primary_url is None:
        return
    if settings.cluster.is_listed:
        message = 'is set together with LITEFS["NODES"].'
        yield SettingProblem("E006", _key("PRIMARY_URL"), message, 'Remove it, and give each node a "URL".')
    elif not settings.has_fixed_primary:
        message = "is set, but LITEFS[\"LEADER_ELECTION\"] is 'raft'."
        yield SettingProblem("E006", _key("PRIMARY_URL"), message, 'Remove it, and list LITEFS["NODES"].')


def _check_secret(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    if len(settings.cluster.nodes) > 1 and not settings.secrets:
        message = "is missing. The nodes authenticate each other with it."
        yield SettingProblem("E005", _key("SECRET"), message, _WRITE_SECRET)


def _check_witnesses(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    witnesses = [node.name for node in settings.cluster.nodes if node.is_witness]
    if witnesses and settings.has_fixed_primary:
        message = 'is True, but only LITEFS["PRIMARY"] votes.'
        yield SettingProblem("E006", _key("NODES", witnesses[0], "WITNESS"), message, _ELECT)
    elif witnesses and not settings.cluster.data_nodes:
        message = "are all witnesses, which have no data."
        yield SettingProblem("E006", _key("NODES"), message, 'Remove "WITNESS" from one of them.')


def _check_priorities(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    for node in settings.cluster.nodes:
        setting = _key("NODES", node.name, "PRIORITY")
        value = f"is {node.priority}"
        if node.priority == DEFAULT_PRIORITY:
            continue
        if settings.has_fixed_primary:
            message = f'{value}, but LITEFS["PRIMARY"] sets the primary.'
            yield SettingProblem("E006", setting, message, _ELECT)
        elif node.priority and node.is_witness:
            yield SettingProblem("E006", setting, f"{value}, but a witness cannot be the primary.", "Remove it.")

    nodes = settings.cluster.data_nodes
    candidates = [node for node in nodes if node.priority]
    needed = 2 if settings.synchronous_mode == "strict" and len(nodes) > 1 else 1
    if nodes and len(candidates) < needed and not settings.has_fixed_primary:
        role = "the standby that SYNCHRONOUS_MODE 'strict' requires" if candidates else "the primary"
        message = f'have "PRIORITY" 0, so there is no node that can be {role}.'
        yield SettingProblem("E006", _key("NODES"), message, 'Remove "PRIORITY" from a node with data.')


def _check_synchronous_mode(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    mode = settings.synchronous_mode
    if mode and not settings.cluster.is_listed and settings.has_other_nodes:
        message = f"is {mode!r}, but writes wait for another node only under litefs_run."
        yield SettingProblem("E006", _key("SYNCHRONOUS_MODE"), message, 'Remove it, or list LITEFS["NODES"].')
    elif mode == "strict" and len(settings.cluster.data_nodes) == 1:
        message = "is 'strict', but only one of LITEFS[\"NODES\"] has data: each write would be refused."
        yield SettingProblem("E006", _key("SYNCHRONOUS_MODE"), message, "Set it to True, or add a node with data.")


def _check_paths(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    for (first_setting, first), (setting, path) in combinations(_node_paths(settings).items(), 2):
        # DATA_PATH and RUN_PATH may contain each other, but litefs_run locks each of them.
        if first_setting == _key("MOUNT_PATH") or path == first:
            yield from _check_overlap(setting, path, {first_setting: first})


def _check_shared_paths(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    taken = _node_paths(settings)
    for name, path in settings.shared_directories:
        setting = _key("SHARED_DIRECTORIES", name)
        yield from _check_overlap(setting, path, taken)
        taken[setting] = path


def _node_paths(settings: LiteFSSettings) -> dict[str, Path]:
    return {
        _key("MOUNT_PATH"): settings.mount_path,
        _key("DATA_PATH"): settings.data_path,
        _key("RUN_PATH"): settings.run_path,
    }


def _check_overlap(setting: str, path: Path, taken: Mapping[str, Path]) -> Iterator[SettingProblem]:
    for other_setting, other in taken.items():
        if path.is_relative_to(other) or other.is_relative_to(path):
            message = f"{str(path)!r} overlaps {other_setting} {str(other)!r}."
            yield SettingProblem("E006", setting, message, "Use separate directories.")


def _check_shared_writes(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Require URLs: a replica sends its changes of files to the primary, whatever FORWARDING is."""
    nodes = settings.cluster.data_nodes
    if not settings.shared_directories or len(nodes) < 2:
        return
    message = 'is missing. Replicas need it to write to LITEFS["SHARED_DIRECTORIES"].'
    for node in nodes:
        if node.url is None:
            yield SettingProblem("E005", _key("NODES", node.name, "URL"), message, _WRITE_URL)


def _check_drain_time(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    if settings.drain_time > settings.stop_timeout / 2:
        message = f'is {settings.drain_time:g}, more than half of LITEFS["STOP_TIMEOUT"] ({settings.stop_timeout:g}).'
        hint = f'Set LITEFS["STOP_TIMEOUT"] to {2 * settings.drain_time:g} or more.'
        yield SettingProblem("E006", _key("DRAIN_TIME"), message, hint)


class _Rejection(NamedTuple):
    message: str
    hint: str


def _set_by(setting: str) -> _Rejection:
    return _Rejection("is set by litefs_django.", f"Set {setting} instead.")


_SET_BY_APP = _Rejection("is set by litefs_django.", "Remove it.")

# Keys of LITEFS_YML that would lose data or stop replication. A dict stands for a section that litefs_django writes.
# LiteFS itself checks all other keys when it starts. Source: LiteFS v0.5.14, cmd/litefs/config.go and mount_linux.go.
REJECTED: Mapping[str, Any] = {
    "exec": _Rejection("would start a second application.", "Run `manage.py litefs_run -- COMMAND`."),
    "exit-on-error": _Rejection("would keep a failed LiteFS running without a mount.", "Remove it."),
    "data": {"dir": _set_by('LITEFS["DATA_PATH"]'), "retention": _set_by('LITEFS["RETENTION"]')},
    "fuse": {"dir": _set_by('LITEFS["MOUNT_PATH"]'), "allow-other": _set_by('LITEFS["ALLOW_OTHER"]')},
    "http": {
        "addr": _Rejection("is chosen by litefs_run at each start.", 'Remove it. Behind NAT, set "BIND_ADDRESS".')
    },
    "lease": {
        "type": _SET_BY_APP,
        "hostname": _set_by('LITEFS["NODE"]'),
        "advertise-url": _set_by('"ADDRESS" and "RELAY_PORT" in LITEFS["NODES"]'),
        # LiteFS changes the primary in the middle of commits.
        "promote": _Rejection("would lose acknowledged writes.", "Remove it, and use `manage.py litefs_promote`."),
        "consul": {"url": _SET_BY_APP, "key": _SET_BY_APP, "ttl": _set_by('LITEFS["LEASE_TTL"]')},
    },
    # store.go, streamBackup: "The backup service is the data authority".
    "backup": _Rejection(
        "would lose acknowledged writes: LiteFS replaces the live database with the backup if they differ.",
        'Remove it. For backups, set LITEFS["BACKUP"].',
    ),
}


def _check_litefs_yml(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Yield a problem for each rejected key, and each value that litefs.yml cannot contain."""
    yield from _check_yml(settings.litefs_yml, REJECTED)


def _check_static_candidate(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Yield a problem if the fixed primary could not take the lease, or no replica could be its standby."""
    if settings.has_fixed_primary and "candidate" in settings.litefs_yml.get("lease", {}):
        yield _yml_problem(("lease", "candidate"), "is set by litefs_django.", 'Set LITEFS["PRIMARY"] instead.')


def _check_fuse_debug(settings: LiteFSSettings) -> Iterator[SettingProblem]:
    """Reject the debug log: it asks for the role while `setLease` has its mutex (v0.5.14, fuse/file_system.go)."""
    if settings.litefs_yml.get("fuse", {}).get("debug", False) is not False:
        message = "makes LiteFS hang when it becomes the primary: its debug log deadlocks with the change of the role."
        yield _yml_problem(("fuse", "debug"), message, 'Remove it. For a log of all calls, set ["tracing"]["path"].')


def _check_yml(value: object, rejected: Mapping[str, Any] | None, *path: object) -> Iterator[SettingProblem]:
    """Check a value of LITEFS_YML at this `path`. `rejected` is the part of REJECTED for it, if there is one."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            entry = (rejected or {}).get(key)
            if isinstance(entry, _Rejection):
                yield _yml_problem((*path, key), entry.message, entry.hint)
            else:
                yield from _check_yml(item, entry, *path, key)
    elif rejected is not None:
        # It would replace the section that litefs_django writes.
        yield _yml_problem(path, f"{value!r} is not a dict.", "Write a dict.")
    elif not isinstance(value, (str, int, float, list, tuple)):
        message = f"{value!r} is not a str, number, bool, list or dict."
        yield _yml_problem(path, message, "Write paths as str, and durations like '1m30s'.")


def _yml_problem(path: tuple[object, ...], message: str, hint: str) -> SettingProblem:
    return SettingProblem("E008", _key("LITEFS_YML", *path), message, hint)


Check = Callable[[LiteFSSettings], Iterator[SettingProblem]]
# Each check, and the keys that it needs to be valid. The order matters: a conflict in a key skips the later checks
# that need that key.
_CHECKS: tuple[tuple[Check, set[str]], ...] = (
    (_check_litefs_yml, {"LITEFS_YML"}),
    (_check_names, {"NODES", "NODE", "PRIMARY"}),
    (_check_ports, {"NODES", "RELAY_PORT"}),
    (_check_primary, {"NODES", "PRIMARY", "LEADER_ELECTION"}),
    (_check_primary_url, {"PRIMARY_URL", "NODES", "LEADER_ELECTION"}),
    (_check_secret, {"SECRET", "NODES"}),
    (_check_witnesses, {"NODES", "LEADER_ELECTION"}),
    (_check_priorities, {"NODES", "SYNCHRONOUS_MODE", "LEADER_ELECTION"}),
    (_check_synchronous_mode, {"SYNCHRONOUS_MODE", "NODES"}),
    (_check_drain_time, {"DRAIN_TIME", "STOP_TIMEOUT"}),
    (_check_paths, {"MOUNT_PATH", "DATA_PATH", "RUN_PATH"}),
    (_check_shared_paths, {"SHARED_DIRECTORIES", "MOUNT_PATH", "DATA_PATH", "RUN_PATH"}),
    (_check_shared_writes, {"SHARED_DIRECTORIES", "NODES"}),
    (_check_static_candidate, {"LITEFS_YML", "LEADER_ELECTION"}),
    (_check_fuse_debug, {"LITEFS_YML"}),
)
