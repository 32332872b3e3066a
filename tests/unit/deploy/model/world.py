"""Machines in memory: the files that machine.sh changes, and what server.py and LiteFS make of them.

Replication takes no time, and a majority elects a primary at once.
"""

import base64
import io
import json
import tarfile
from collections.abc import Collection
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from litefs_django.deploy.common.kept_copy import BEFORE_MIGRATION, BEFORE_RESTORE, CopiedFile, KeptCopy
from litefs_django.deploy.layout import HOST_DOMAIN, MACHINE_FORMAT, OLDEST_MACHINE_FORMAT, RESULT
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.packing.release import Release
from litefs_django.litefs.install import binary

DOMAIN = "site.test"
# The migrations of each version of the code. A and Z serve first. F does not start, and neither does G.
MIGRATIONS = {"Z": [], "A": [], "B": ["credit"], "C": ["credit"], "N": [], "F": ["credit"], "G": ["credit", "python"]}
WITH_READS = {"B", "Z"}
# Changes that have no effect on a node.
_UNNOTICED = {"check_configuration", "claim", "clean", "configure", "configure_public"}
_UNNOTICED |= {"hold_workers", "install_release", "site_files", "start_reader", "store_intent"}
_UNNOTICED |= {"receive_copy", "try_environment", "use_environment", "write_environment"}
_NEW_TASKS = {"check_undo", "database_files", "is_migrated", "read_state", "rehearse_exported"}  # format 10 lacks them
_TIME_ZONE = {"time_zone": "Asia/Tokyo"}
_ARCHIVES: dict[str, bytes] = {}


class Vanished(BaseException):
    """The owner's computer is gone."""


class Died(Exception):
    """The machine does not answer."""


class Failed(Exception):
    """A function of machine.sh exits with an error."""


def is_witness(name: str) -> bool:
    return name.startswith("witness")


def address(name: str) -> str:
    return f"10.0.0.{name[-1]}"


def settings_text(names: tuple[str, ...]) -> str:
    settings = {"MACHINES": {name: address(name) for name in names}, "WITNESSES": [*filter(is_witness, names)]}
    return f"LITEFS_DEPLOY = {settings!r}"


@cache
def pack(code: str, names: tuple[str, ...]) -> Release:
    id = code + "".join(name[-1] for name in names if not is_witness(name))
    fields: dict[str, Any] = {"venv": code, "packages": [], "workers": [], "domain": DOMAIN, "check_path": "/"}
    fields["variables"] = ["TOKEN"]
    release, archive = Release(id=id, fingerprint=id, nodes=sorted(names), **fields), io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        files = {"release.json": json.dumps(asdict(release)), "site/litefs_settings.py": settings_text(names)}
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
    _ARCHIVES[id] = archive.getvalue()
    return release


@cache
def manifest(id: str) -> dict[str, Any]:
    with tarfile.open(fileobj=io.BytesIO(_ARCHIVES[id])) as tar:
        return dict(json.load(tar.extractfile("release.json")))


@cache
def code_of(id: str) -> str:
    return str(manifest(id)["venv"]) if id else ""


def kept_copy(kind: str, second: int) -> KeptCopy:
    return KeptCopy(kind=kind, second=second, files={"db": CopiedFile(size=1, txid=1, sha256="")})


def _name(manifest: str) -> str:
    copy = KeptCopy.parse(manifest)
    assert copy is not None
    return copy.name


@dataclass
class Disk:
    current: str
    previous: str
    releases: set[str]
    started: str  # the release of litefs_run; "" while the node is stopped
    configured: str
    public: str
    hosts: str
    generation: int = 1
    published: int = 1
    newest: int = 0  # the highest generation that another machine has published
    unswitched: str = ""
    intent: str = ""
    retired: str = ""
    secret: str = "old"
    used_secret: str = "old"
    next_secret: str = ""
    environment: Environment = Environment({"TOKEN": "hunter1"}, serial=1)  # noqa: RUF009
    started_with: Environment = environment  # that of litefs_run
    served_with: Environment = environment  # that of the server
    is_off: bool = False
    is_deleted: bool = False
    is_updated: bool = False
    has_timers: bool = True  # False while those of another release than the running one are installed
    boot: int = 0
    temporary: set[str] = field(default_factory=set)
    copies: set[str] = field(default_factory=set)  # their manifests
    # A power cut ends these.
    is_on: bool = True
    is_locked: bool = False
    is_held: bool = False
    candidate: Environment | None = None
    follows: tuple[str, ...] = ()


class World:
    """`fault` happens before change number `fault_at`, or within a change of the data. `wrongs` should stay empty."""

    def __init__(self, count: int) -> None:
        """Two machines get a witness."""
        self.names = tuple(f"web{number}" for number in range(1, count + 1))
        if count == 2:
            self.names += ("witness3",)
        a, z = (pack(code, self.names).id for code in "AZ")
        hosts = " ".join(f"{address(name)} {name}.{HOST_DOMAIN}" for name in self.names)
        self.disks = {name: Disk(a, z, {a, z}, a, a, a, hosts) for name in self.names}
        self.checkout = self.names  # the machines in the owner's settings
        self.members = set(self.names)
        self.primary = "web1"
        self.applied: list[str] = []
        self.restored: set[str] = set()  # the databases with data from the backup
        self.variables = {"TOKEN": "hunter1"}  # in the owner's file; the values "bad" and "worse" break the site
        self.keys: dict[str, str] = {}  # of the versions of the code whose settings have their own SECRET_KEY
        self.more_facts: dict[str, str] = {}  # lines, by machine
        self.formats: dict[str, int] = {}  # of the versions of the code that have an earlier one
        self.failing_task = ""
        self.results: dict[str, dict[str, object]] = {}  # fields that replace those in the result of a task
        self.broken_pages: set[str] = set()  # the versions of the code whose page fails, but not in the trial
        self.is_backup_half_migrated = False
        self.position = 1
        self.undone: set[str] = set()  # migrations that no deploy has asked for since they were unapplied
        self.is_unsettled = False  # the data has changed, and no machine is switched to its release
        self.has_new_writes = False  # since the restore
        self.reverse_fails = False
        self.deletes_data = False  # a new migration
        self.fails_on_restored_data = False  # a migration
        self.is_told_to_repeat = False  # by the last command, after Ctrl-C
        self.fault, self.fault_at = "", -1
        self.log: list[str] = []
        self.wrongs: set[str] = set()

    # What the machines do by themselves

    def format(self, release: str) -> int:
        return self.formats.get(code_of(release), MACHINE_FORMAT)

    def is_too_old(self, release: str) -> bool:
        return self.format(release) < OLDEST_MACHINE_FORMAT

    def runs(self, name: str) -> bool:
        return self.disks[name].is_on and bool(self.disks[name].started)

    def server(self, name: str) -> str:
        disk = self.disks[name]
        if not self.runs(name) or is_witness(name):
            return ""
        if disk.is_held or disk.unswitched:
            return "held"
        if disk.newest > disk.generation:
            return "outdated"
        if not set(MIGRATIONS[code_of(disk.current)]) <= set(self.applied):
            return "starting"
        is_broken = code_of(disk.current) in "FG" or "worse" in disk.served_with.variables.values()
        return "failed" if is_broken else "serving"

    def peers(self, name: str) -> list[str]:
        """Return the nodes that this one is connected to, and itself."""
        own = self.disks[name]
        nodes = manifest(own.started)["nodes"] if self.runs(name) else ()
        nodes = [it for it in nodes if self.runs(it) and self.disks[it].used_secret == own.used_secret]
        return [it for it in nodes if self.is_too_old(self.disks[it].started) == self.is_too_old(own.started)]

    def candidates(self) -> list[str]:
        found = [it for it in self.names if it in self.members and self.server(it) not in ("", "outdated")]
        return [it for it in found if 2 * len(self.members.intersection(self.peers(it))) > len(self.members)]

    def settle(self) -> None:
        for disk in self.disks.values():
            if disk.follows and disk.unswitched and disk.follows[4] == disk.intent:
                primary = self.disks[disk.follows[3].partition(".")[0]]
                if primary.is_on and primary.published == int(disk.follows[2]):
                    self.switch(disk, *disk.follows[:3], publishes=True)
        for name, disk in self.disks.items():
            others = [it for it in self.peers(name) if it != name and not is_witness(it)]
            disk.newest = max([disk.newest, *(self.disks[it].published for it in others)])
        if self.primary not in (candidates := self.candidates()):
            self.primary = next(iter(candidates), "")
        if self.primary and self.server(self.primary) == "starting":
            self.applied = sorted({*self.applied, *MIGRATIONS[code_of(self.disks[self.primary].current)]})
            self.position += 1
            if self.undone.intersection(self.applied):
                self.wrongs.add("a migration runs again, and resets its column")
        self.check_servers()

    def check_servers(self) -> None:
        for name, disk in self.disks.items():
            if self.server(name) and self.is_too_old(disk.started) and self.format(disk.current) == MACHINE_FORMAT:
                self.wrongs.add("a release runs under a litefs_run that is too old")
        # A machine without a majority may serve, but only its own old copy of the data.
        for name in self.peers(self.primary) if self.primary else ():
            if self.server(name) == "serving":
                self.has_new_writes |= bool(self.restored) and name == self.primary
                if MIGRATIONS[code_of(self.disks[name].current)] != self.applied:
                    self.wrongs.add("a release serves the tables of another one")
                if len(self.restored) == 1:
                    self.wrongs.add("a release serves half of a restore")

    def unlock(self) -> None:
        self.fault_at = -1
        for disk in self.disks.values():
            if disk.is_locked:
                disk.is_locked, disk.is_held, disk.temporary, disk.candidate = False, False, set(), None
        self.settle()

    def cut_power(self, name: str) -> None:
        disk = self.disks[name]
        disk.is_on, disk.is_locked, disk.is_held, disk.follows = False, False, False, ()
        self.settle()

    def power_on(self, name: str) -> None:
        self.disks[name].is_on = True
        self.disks[name].boot += 1
        if self.disks[name].started:
            self.restart(self.disks[name])
        self.settle()

    def move_primary(self) -> None:
        self.primary = next((name for name in reversed(self.candidates()) if name != self.primary), self.primary)
        self.settle()

    # What litefs_deploy does

    def point(self, name: str, step: str) -> None:
        self.log.append(f"{name} {step}")
        if len(self.log) - 1 == self.fault_at:
            if self.fault == "the primary moves":
                self.move_primary()
            elif self.fault == "the primary dies":
                self.cut_power(self.primary or name)
            elif self.fault == "a replica dies":
                self.cut_power(name if name != self.primary else next(it for it in self.names if it != name))
        if not self.disks[name].is_on:
            raise Died

    @property
    def has_vanished(self) -> bool:
        return self.fault == "the computer vanishes" and 0 <= self.fault_at < len(self.log)

    def call(self, name: str, function: str, words: tuple[str, ...], data: bytes | Path) -> str | bytes:
        if function == "locked" and words[1] == "then_facts":
            self.call(name, function, (words[0], *words[2:]), data)
            return self.call(name, "facts", (), b"")
        if function == "locked" and not self.has_vanished:
            words = words[1:]
            self.point(name, words[-1] if words[0] == "run" and words[-1].startswith("--task") else words[0])
        if self.has_vanished:
            raise Vanished
        if not self.disks[name].is_on or (function == "locked" and not self.disks[name].is_locked):
            raise Died
        if function == "run" and words[-1].startswith("--task="):
            return self.run(name, words[0], list(words[1:]), data)
        if function != "locked":
            return self.answer(name, function, words)
        try:
            return self.change(name, words, data) or ""
        finally:
            if words[0] not in _UNNOTICED:
                self.settle()

    def call_neighbour(self, name: str, function: str, words: tuple[str, ...]) -> str:
        """A test replaces this, if `more_facts` has another site."""
        raise NotImplementedError

    def answer(self, name: str, function: str, words: tuple[str, ...]) -> str | bytes:
        state = self.server(name)
        match function:
            case "facts":
                return self.facts(name)
            case "release_file":
                return json.dumps(manifest(words[0])) if words[1] == "release.json" else _ARCHIVES[words[0]]
            case "await_server":
                has_ended = words[0] == str(self.disks[name].generation) and state in ("serving", "failed", "outdated")
                return state if has_ended or not words[0] else ""
            case "status_of":
                return self.status_of(name, words[1])
            case "failing_ports":
                return "\n".join(f"{it} blocked" for it in words if not self.runs(f"web{it.partition('/')[0][-1]}"))
            case "run":
                return self.keys_of(words[0], self.disks[name].environment)
            case "list_copies":
                return "\n".join(self.disks[name].copies)
            case "status":
                return json.dumps(self.status(name))
        constants = {"systemctl": "active", "free_space": "9" * 12}
        constants["date"] = str(self.position)  # each write takes a second
        moment = f"{self.position}\n{self.position:016x}/{0:016x}"
        constants["moment_of_primary"] = moment if name == self.primary else ""
        has_caddyfile = any(word.endswith("/Caddyfile") and "/web" in word for word in words)
        constants["content"] = "a Caddyfile" if has_caddyfile else ""
        return "1" if function.startswith("size_of") else constants.get(function, "")

    def keys_of(self, release: str, environment: Environment) -> str:
        return RESULT + json.dumps([self.keys.get(code_of(release)) or environment.variables.get("SECRET_KEY", "k")])

    def status_of(self, name: str, path: str) -> str:
        if self.server(name) != "serving" or not self.primary:
            return "503"
        return "500" if path == "/" and code_of(self.disks[name].current) in self.broken_pages else "200"

    def has_reads(self, name: str) -> bool:
        current = self.disks[name].current
        return bool(current) and code_of(current) in WITH_READS

    def facts(self, name: str) -> str:
        disk, state = self.disks[name], self.server(name)
        releases = " ".join(sorted(disk.releases))
        found = {
            **{"os": "debian 13", "os_family": "debian", "systemd": "yes", "fuse": "yes", "architecture": "x86_64"},
            **{"NODE": name, "SECRET_KEY": "k", "LITEFS_SECRET": disk.secret, "next_secret": disk.next_secret},
            **{"domains": DOMAIN, "hosts": disk.hosts, "retired": disk.retired, "listeners": "", "data": "yes"},
            **{"litefs": f"litefs-{binary.VERSION}/", "releases": releases, "boot": disk.boot},
            **{"current": disk.current, "previous": disk.previous, "last_served": disk.unswitched},
            **{"generation": disk.generation, "intent": disk.intent, "started": disk.started},
            "formats": " ".join(f"{id}:{self.format(id)}" for id in sorted(disk.releases)),
            "reads": "yes" if self.has_reads(name) else "",
            "certificates": "yes",
            "environment": base64.b64encode(disk.environment.as_script()).decode(),
            "old_variables": "yes" if disk.started_with.serial != disk.environment.serial else "",
            "off": "yes" if disk.is_off else "",
            "is_locked": "yes" if disk.is_locked else "",
            "fingerprint": disk.started and manifest(disk.started)["fingerprint"],
            "service": "active" if disk.started else "inactive",
            "server": state and f"{state} {disk.current} {disk.generation}",
        }
        if disk.is_deleted:
            found = {key: found[key] for key in ("os", "os_family", "systemd", "fuse", "architecture")}
        return "\n".join([*(f"{key}={value}" for key, value in found.items()), self.more_facts.get(name, "")])

    def status(self, name: str) -> dict[str, Any]:
        if not (peers := self.peers(name)):
            return {}
        positions = {"db": f"{self.position:016x}/{0:016x}"}
        nodes = [
            {"name": it, "answers": it in peers, "role": "primary" if it == self.primary and it in peers else "replica"}
            | {"candidate": self.server(it) not in ("", "outdated"), "in_sync": True, "lag": 0}
            | {"positions": positions if it in peers else {}}
            for it in manifest(self.disks[name].started)["nodes"]
        ]
        down = [it["name"] for it in nodes if not it["answers"]]
        problems = [{"message": f"{it} is down.", "id": "node-down", "node": it} for it in down]
        voters = {it: it in peers for it in sorted(self.members)}
        unreachable = [it for it in voters if not self.disks[it].is_on]
        lease = {"voters": voters, "votes": True}
        return {"nodes": nodes, "lease": lease, "unreachable": unreachable, "alone_since": None, "problems": problems}

    def switch(self, disk: Disk, id: str, previous: str, generation: str, *, publishes: bool = False) -> None:
        disk.current, disk.previous = id, previous
        if generation:
            disk.generation, disk.unswitched, disk.served_with = int(generation), "", disk.environment
            if MIGRATIONS[code_of(id)] == self.applied and len(self.restored) != 1:
                self.is_unsettled = False
        if publishes:
            disk.published = disk.generation

    def restart(self, disk: Disk) -> None:
        disk.started, disk.used_secret = disk.current, disk.secret
        disk.started_with = disk.served_with = disk.environment

    def change(self, name: str, words: tuple[str, ...], data: bytes | Path) -> str | None:  # noqa: C901
        disk, (function, *arguments) = self.disks[name], words
        if function in ("pin", "follow", "change_data", "start_instead", "bootstrap"):
            disk.unswitched = disk.unswitched or disk.current
        match function:
            case "switch" | "switch_and_publish" | "switch_and_end_hold":
                self.switch(disk, *arguments, publishes=function == "switch_and_publish")
                if function == "switch_and_end_hold":
                    disk.is_held = False
            case "switch_migrated":
                if not set(MIGRATIONS[code_of(arguments[0])]) <= set(self.applied):
                    self.wrongs.add("a server starts without its migrations")
                self.change(name, ("switch_and_end_hold", *arguments), data)
            case "follow":
                disk.follows = (*arguments, disk.intent)
            case "change_data":
                disk.published = int(arguments[2]) - 1
                self.change(name, tuple(arguments[3:]), data)
                self.point(name, "switch after the change of the data")
                self.switch(disk, *arguments[:3], publishes=True)
            case "run":
                return self.run(name, arguments[0], arguments[1:], data)
            case "start_instead" | "bootstrap":
                disk.newest = 0
                if arguments[0] != disk.current:
                    self.switch(disk, arguments[0], disk.unswitched, "")
                if function == "bootstrap":
                    self.members = set(manifest(disk.current)["nodes"])
                self.restart(disk)
            case "restart" | "restart_with_caddy":
                self.restart(disk)
                disk.has_timers |= disk.configured == disk.current and not disk.unswitched
            case "restart_machine":
                self.cut_power(name)
                self.power_on(name)
                disk.is_updated = True
                raise Died
            case "install_release":
                assert isinstance(data, Path)
                if arguments[0] not in _ARCHIVES:
                    _ARCHIVES[arguments[0]] = data.read_bytes()
                disk.releases.add(arguments[0])
            case "claim":
                disk.hosts, disk.retired = arguments[2].replace("\n", " "), arguments[3]
            case "try_environment":
                disk.candidate = Environment.parse(data.decode())
            case "use_environment" | "write_environment":
                disk.environment = Environment.parse(data.decode())
                disk.candidate = disk.candidate if function == "write_environment" else None
            case "uninstall":
                disk.is_off, disk.started, disk.configured, disk.public = True, "", "", ""
            case "delete_site":
                disk.is_deleted = True
            case "move_data" if self.primary in ("", name) and not any(map(self.runs, set(self.names) - {name})):
                self.wrongs.add("the only running copy of the data is moved aside")
            case "receive_copy":
                disk.copies |= {it for other in self.disks.values() for it in other.copies if _name(it) == arguments[0]}
            case "needs_update":
                return "" if disk.is_updated else "yes"
            case "start_reader" if not self.has_reads(name):
                if arguments[0] != "mount":
                    self.wrongs.add("a site without READS gets a reader")
                return "unneeded"
            case "start_reader":
                # Only the first machine has the memory for preloading.
                return "preloaded" if (name, arguments[0]) == ("web1", "mount") else "serving"
            case "written_files":
                return "[]"
            case "clean":
                disk.releases &= {disk.current, disk.previous, disk.started}
            case _:
                assert isinstance(data, bytes)
                self.write_file(disk, function, "".join(arguments[:1]), data.decode())
        return None

    def write_file(self, disk: Disk, function: str, value: str, data: str) -> None:
        changes: dict[str, tuple[str, object]] = {
            "store_intent": ("intent", value),
            "configure": ("configured", value),
            "configure_public": ("public", value),
            "publish": ("published", value.isdecimal() and int(value)),
            "publish_and_start_timers": ("published", value.isdecimal() and int(value)),
            "hold_requests": ("is_held", True),
            "end_hold": ("is_held", False),
            "stop": ("started", ""),
            "write_next_secret": ("next_secret", data),
            "remove_next_secret": ("next_secret", ""),
            "write_secrets": ("secret", data.rpartition("=")[2].strip()),
        }
        if function in changes:
            setattr(disk, *changes[function])
        disk.is_off &= function != "configure"
        if function == "configure" or function.endswith("start_timers"):
            disk.has_timers = disk.configured == disk.current and (disk.has_timers or function != "configure")

    def check_run(self, name: str, release: str, task: str, *, uses_mount: bool) -> None:
        if release not in self.disks[name].releases:
            raise Failed(f"{release} is not installed")
        if task == self.failing_task or (task in _NEW_TASKS and self.format(release) <= 10):
            raise Failed(f"{task} fails")
        is_beside_old = self.runs(name) and self.is_too_old(self.disks[name].started)
        if is_beside_old and self.format(release) == MACHINE_FORMAT and uses_mount:
            self.wrongs.add("a release opens the mount of a litefs_run that is too old")

    def run(self, name: str, release: str, command: list[str], data: bytes | Path) -> str:
        task = command[-1].removeprefix("--task=")
        self.check_run(name, release, task, uses_mount=command[0] != "env" and task != "known_migrations")
        migrations = MIGRATIONS[code_of(release)]
        environment = self.disks[name].candidate or self.disks[name].environment
        if task == "trial" and "bad" in environment.variables.values():
            raise Failed("The server does not start.")
        if task.endswith(".secret_keys"):
            return self.keys_of(release, environment)
        if command[0] == "env" and task == "plan_way_back":
            return RESULT + json.dumps({"names": migrations if self.is_backup_half_migrated else [], "obstacles": []})
        if command[0] == "env" and task not in ("database_files", "rehearse_exported", "keep_exported"):
            # The backup is from before the migrations.
            return f"{RESULT}{json.dumps(not migrations)}"
        if command[-1].startswith("--task="):
            assert isinstance(data, bytes)
            if task in ("keep_before_migration", "advance_copy"):
                return RESULT + json.dumps(self.keep_before_migration(self.disks[name], **json.loads(data)))
            result: Any = self.task(name, migrations, task, json.loads(data))
            return RESULT + json.dumps(result | self.results[task] if task in self.results else result)
        if "litefs_promote" in command and name in self.candidates():
            self.primary = name
        elif "litefs_members" in command:
            option, _, member = command[-1].partition("=")
            self.members = self.members | {member} if option == "--add" else self.members - {member}
        return ""

    def task(self, name: str, migrations: list[str], task: str, arguments: dict[str, Any]) -> object:
        known = arguments.get("known", [])
        moment = arguments.get("moment")
        later = [it for it in migrations if it in self.applied and it not in known]
        pending = [it for it in migrations if it not in self.applied]
        if task == "unapply":
            for migration in reversed(later):
                self.write(name, f"unapply {migration}")
                self.applied = [it for it in self.applied if it != migration]
                self.undone.add(migration)
        for file in arguments["files"] if task == "import_restored" else ():
            self.import_restored(name, file)
        if task == "copy_for_reading" and not self.has_reads(name):
            self.wrongs.add("a site without READS gets a copy for a reader")
        if task == "rehearse_restored" and self.fails_on_restored_data:
            raise Failed("needs a row")
        if task == "restore_kept" and arguments["name"] not in map(_name, self.disks[name].copies):
            raise Failed("the copy is missing")
        if task == "keep_before_restore":
            if len(self.restored) == 1:
                self.wrongs.add("the undo has half of a restore")
            self.disks[name].copies.add(kept_copy(BEFORE_RESTORE, self.position).as_json())
        if task in ("copy_all", "restore_copies", "restore_kept"):
            self.disks[name].temporary.add(task)
        costs = {
            "is_measured": True,
            "seconds": 0,
            "space": 0,
            "pause": 1,
            "lock": 0,
            "are_additions": False,
            "obstacles": [],
            "deletes_data": self.deletes_data,
            "aliases": [],
        }
        return {
            "certificates": ["", ""],
            "check_stored_domains": [],
            "check_undo": {"error": "", "unproved": [], "migrations": []},
            "copy_all": {},
            "database_files": ["db"],
            "keep_before_restore": self.position,
            "keep_exported": kept_copy(BEFORE_MIGRATION, self.position).name,
            "known_migrations": migrations,
            "plan_way_back": {"names": later, "obstacles": [], "own_code": [it for it in later if it == "python"]},
            "rehearse": {"flaws": {}, "names": pending, **costs},
            "read_state": {"applied": {"default": [[it] for it in self.applied]}, "has_backup": True} | _TIME_ZONE,
            "rehearse_exported": {"flaws": {}, "names": pending, **costs},
            "rehearse_first": [],
            "rehearse_restored": [],
            "restore_copies": {"files": ["first", "second"], "lines": [], "moment": moment},
            "restore_kept": {"files": ["first", "second"], "lines": [], "moment": arguments.get("name")},
            "sizes": {"default": [1, 1]},
            "trial": {
                "flaws": {},
                "is_migrated": not pending,
                "has_alerts": None,
                "has_later_migrations": set(self.applied) - set(migrations) > set(),
            },
        }.get(task)

    def keep_before_migration(self, disk: Disk, name: str = "", second: int = 0, positions: object = None) -> object:
        """Add a copy, or replace the one with this name."""
        copy = kept_copy(BEFORE_MIGRATION, second or self.position)
        disk.copies = {it for it in disk.copies if _name(it) != name} | {copy.as_json()}
        return copy.name if name else {"name": copy.name, "databases": list(copy.files)}

    def import_restored(self, name: str, file: str) -> None:
        self.write(name, f"import {file}")
        if self.has_new_writes:
            self.wrongs.add("finishing a restore loses the writes since")
        self.restored.add(file)
        self.undone.update(self.applied)
        self.applied = []

    def write(self, name: str, step: str) -> None:
        self.point(name, step)
        if name != self.primary or self.reverse_fails:
            raise Failed("not the primary" if name != self.primary else "the reverse fails")
        self.position, self.is_unsettled = self.position + 1, True

    def outcome(self, names: Collection[str]) -> object:
        """Return all that an owner or a visitor can notice of these machines. Restarts wait for the others."""
        is_complete, disks = set(self.checkout) <= set(names), [self.disks[name] for name in names]
        releases = [(it.current, code_of(it.previous), it.configured, it.public, it.has_timers) for it in disks]
        nodes = [(self.server(name), self.disks[name].started if is_complete else "") for name in names]
        systems = [(it.used_secret == "old", it.next_secret, it.is_updated) for it in disks]
        variables = [(it.environment.variables, it.served_with.variables) for it in disks]
        return self.applied, sorted(self.restored), sorted(self.members), releases, nodes, systems, variables
