"""The state of one machine, as the function `facts` in machine.sh prints it."""

import base64
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import DEPLOY, Intent
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.environment import Environment


class Listener(NamedTuple):
    port: int
    program: str  # "" if it is unknown


class Retired(NamedTuple):
    """A machine that was removed or replaced (DESIGN.md, "Removed machines")."""

    name: str
    address: str
    generation: int  # of the site at that time

    @classmethod
    def parse(cls, word: str) -> Retired:
        try:
            name, address, generation = word.split(",")
            return cls(name, address, int(generation))
        except ValueError:
            fix = "Write it as NAME,ADDRESS,GENERATION, or copy the file from another machine."
            raise DeployError(f"A machine's /etc/litefs-*/retired has the damaged entry {word!r}. {fix}") from None

    def as_word(self) -> str:
        return f"{self.name},{self.address},{self.generation}"


@dataclass(frozen=True, kw_only=True)
class Facts:
    """A machine, and one site on it. The defaults are those of one that has not answered. Releases are ids, or ""."""

    os: str = ""
    os_family: Sequence[str] = ()
    architecture: str = ""
    cores: int = 0
    memory: int = 0  # bytes
    boot: str = ""  # changes with each reboot
    addresses: Sequence[str] = ()
    listeners: Sequence[Listener] = ()
    has_systemd: bool = False
    has_fuse: bool = False
    needs_reboot: bool = False  # an updated kernel or library is not in use yet
    has_failed_update: bool = False  # the last automatic update has failed
    has_old_caddy: bool = False  # it has served a site, and its Caddy is older than the templates need
    neighbours: Mapping[str, Facts] = field(default_factory=dict)  # the other sites by name, with a part of their facts
    deleted: Mapping[str, str] = field(default_factory=dict)  # the domain of each site that was deleted, by name

    node: str = ""  # its name, once a deploy has enrolled it
    secret_key: str = field(default="", repr=False)
    litefs_secret: str = field(default="", repr=False)
    next_secret: str = field(default="", repr=False)
    environment: Environment = field(default_factory=Environment)
    domains: Sequence[str] = ()
    port: int | None = None  # None if an earlier version has set the site up
    proxies: Sequence[str] = ()  # those that it makes Caddy trust
    need: int = 0  # bytes of memory, according to the release that was installed last
    is_off: bool = False  # True after `uninstall`
    hosts: Mapping[str, str] = field(default_factory=dict)  # the address of each node in its /etc/hosts, by name
    retired: Sequence[Retired] = ()
    has_data: bool = False
    has_dns: bool = False
    has_certificates: bool = False  # for the connections between the machines
    is_locked: bool = False

    litefs: str = ""  # the paths of the installed programs
    releases: Sequence[str] = ()  # the installed ones, whose archives it has, too
    formats: Mapping[str, int] = field(default_factory=dict)  # of these releases; 0 if one names none
    current: str = ""
    previous: str = ""
    last_served: str = ""  # the release that it had when it was pinned; "" unless it is pinned
    generation: int = 0  # of its last switch; 0 before the first one
    intent: Intent | None = None

    service: str = ""  # systemd's state of litefs_run
    started: str = ""  # the release of litefs_run, also after its end
    fingerprint: str = ""  # of the release of litefs_run
    has_old_variables: bool = False  # True if `environment` has changed since litefs_run has started
    has_other_lease: bool = False  # True if litefs_run has another LEASE_TTL than the current release
    server_state: str = ""  # such as "serving" (DESIGN.md, "The server"); "" while the node is stopped
    server_release: str = ""
    has_reads: bool = False  # True if a server of the current release has reported READS, or a view with @reads

    @classmethod
    def parse(cls, text: str) -> Facts:
        """Parse lines like NAME=VALUE or SITE.NAME=VALUE. The script omits a fact that is false or unknown."""
        found = defaultdict(str)
        of_others = defaultdict(list)
        for line in text.split("\n"):  # not splitlines(): the site can write "\r"
            if other := re.fullmatch(r"([a-z0-9]+)\.(\w+=.*)", line):
                of_others[other[1]].append(other[2])
            else:
                name, _, value = line.partition("=")
                found[name.lower()] = value.strip()
        server_state, server_release = _parse_server(found["server"])
        facts = cls(
            neighbours={name: cls.parse("\n".join(lines)) for name, lines in of_others.items()},
            deleted=dict(re.findall(r"(\w+)=(\S*)", found["deleted"])),
            os=found["os"],
            os_family=found["os_family"].split(),
            architecture=found["architecture"],
            cores=int(found["cores"] or 0),
            memory=int(found["memory"] or 0),
            boot=found["boot"],
            addresses=found["addresses"].split(),
            listeners=_parse_listeners(found["listeners"]),
            has_systemd=bool(found["systemd"]),
            has_fuse=bool(found["fuse"]),
            needs_reboot=bool(found["needs_reboot"]),
            has_failed_update=bool(found["failed_update"]),
            has_old_caddy=bool(found["old_caddy"]),
            node=found["node"],
            secret_key=found["secret_key"],
            litefs_secret=found["litefs_secret"],
            next_secret=found["next_secret"],
            environment=Environment.parse(base64.b64decode(found["environment"]).decode()),
            domains=found["domains"].split(),
            port=int(found["port"]) if found["port"] else None,
            proxies=found["proxies"].split(),
            need=int(found["need"] or 0),
            is_off=bool(found["off"]),
            hosts=_parse_hosts(found["hosts"]),
            retired=[Retired.parse(word) for word in found["retired"].split()],
            has_data=bool(found["data"]),
            has_dns=bool(found["dns"]),
            has_certificates=bool(found["certificates"]),
            is_locked=bool(found["is_locked"]),
            litefs=found["litefs"],
            releases=found["releases"].split(),
            formats=_parse_formats(found["formats"]),
            current=found["current"],
            previous=found["previous"],
            last_served=found["last_served"],
            generation=int(found["generation"] or 0),
            intent=Intent.parse(found["intent"]),
            service=found["service"],
            started=found["started"],
            fingerprint=found["fingerprint"],
            has_old_variables=bool(found["old_variables"]),
            has_other_lease=bool(found["other_lease"]),
            server_state=server_state,
            server_release=server_release,
            has_reads=bool(found["reads"]),
        )
        if facts.intent is None or facts.generation > facts.intent.generation:  # `restart` switches without an intent
            return replace(facts, intent=None)
        if facts.is_old_release(facts.intent.target):
            # Whatever an earlier version has begun, the deploy that upgrades the site finishes it.
            return replace(facts, intent=replace(facts.intent, action=DEPLOY, values=()))
        return facts

    @property
    def domain(self) -> str:
        return self.domains[0] if self.domains else ""

    @property
    def relay_port(self) -> int:
        return self.port or layout.NODE_PORTS[0]

    def is_old_release(self, release: str) -> bool:
        """Return True if the machine has this release, and it cannot run beside this version."""
        return release in self.formats and self.formats[release] < layout.OLDEST_MACHINE_FORMAT

    @property
    def is_too_old(self) -> bool:
        """True if the node runs, or would start, with a release that cannot run beside this version."""
        releases = [self.current]
        if self.service not in ("inactive", "failed"):
            releases.append(self.started)
        return any(map(self.is_old_release, releases))

    @property
    def serving(self) -> str:
        """The release that serves visitors."""
        return self.server_release if self.server_state == "serving" else ""

    @property
    def is_pinned(self) -> bool:
        """True if no server starts before the next switch, not even after a reboot."""
        return bool(self.last_served)


def _parse_listeners(text: str) -> list[Listener]:
    """Parse words like PORT:PROGRAM. A program chooses its own name, so ignore other words."""
    matches = (re.fullmatch("([0-9]+):(.*)", word) for word in text.split())
    return [Listener(int(match[1]), match[2]) for match in matches if match]


def _parse_hosts(text: str) -> dict[str, str]:
    """Parse the lines ADDRESS HOST of /etc/hosts, which the script has joined with spaces."""
    return {host.partition(".")[0]: address for address, host in re.findall(r"(\S+)\s+(\S+)", text)}


def _parse_formats(text: str) -> dict[str, int]:
    """Parse words like ID:FORMAT."""
    pairs = (word.partition(":") for word in text.split())
    return {id: int(number or 0) for id, _, number in pairs}


def _parse_server(text: str) -> tuple[str, str]:
    """Return the first two words of STATE RELEASE GENERATION. The site's user writes them, so any may be missing."""
    state, release, *_ = [*text.split(), "", ""]
    return state, release
