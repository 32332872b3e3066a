"""The state of one machine, as the function `facts` in machine.sh prints it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent


def _parse_formats(text: str) -> dict[str, int]:
    """Parse words like ID:FORMAT."""
    pairs = (word.partition(":") for word in text.split())
    return {id: int(number or 0) for id, _, number in pairs}


# The parser of a fact, by the text of its annotation in `Facts`. The script prints nothing for False.
_PARSERS: dict[str, Callable[[str], object]] = {
    "str": str,
    "int": lambda text: int(text or 0),
    "bool": bool,
    "Sequence[str]": str.split,
    "Mapping[str, int]": _parse_formats,
    "Intent | None": Intent.parse,
}


@dataclass(frozen=True, kw_only=True)
class Facts:
    """The defaults are those of a machine that has not answered. Releases are ids, or ""."""

    os: str = ""
    os_family: Sequence[str] = ()
    architecture: str = ""
    cores: int = 0
    memory: int = 0  # bytes
    python: str = ""
    boot: str = ""  # changes with each reboot
    addresses: Sequence[str] = ()
    listeners: Sequence[str] = ()  # PORT:PROGRAM
    has_systemd: bool = False
    has_fuse: bool = False

    node: str = ""  # its name, once a deploy has claimed it
    secret_key: str = field(default="", repr=False)
    litefs_secret: str = field(default="", repr=False)
    next_secret: str = field(default="", repr=False)
    domains: Sequence[str] = ()
    hosts: Sequence[str] = ()  # the words of its lines in /etc/hosts
    retired: Sequence[str] = ()  # NAME,ADDRESS,GENERATION of each machine that was removed or replaced
    has_data: bool = False
    has_dns: bool = False
    has_certificates: bool = False  # for the connections between the machines
    is_locked: bool = False

    litefs: str = ""  # the paths of the installed programs
    stored: Sequence[str] = ()  # the releases whose archive it has
    releases: Sequence[str] = ()  # those of them that can run
    formats: Mapping[str, int] = field(default_factory=dict)  # of the stored releases; 0 for machine format 5 and older
    current: str = ""
    previous: str = ""
    last_served: str = ""  # the release that it had when it was pinned; "" unless it is pinned
    generation: int = 0  # of its last switch; 0 before the first one
    intent: Intent | None = None
    keeps_files: bool = False  # False while machine format 3 has served last, which deletes the site's files

    service: str = ""  # systemd's state of litefs_run
    started: str = ""  # the release of litefs_run, also after its end
    fingerprint: str = ""  # of the release of litefs_run
    has_other_lease: bool = False  # True if litefs_run has another LEASE_TTL than the current release
    server: Sequence[str] = ()  # its state, release and generation

    @classmethod
    def parse(cls, text: str) -> Facts:
        """Parse lines like NAME=VALUE. The names are those of the fields, without "has_"."""
        lines = (line.partition("=") for line in text.split("\n"))  # the site can write "\r"
        found = {name.lower(): value.strip() for name, _, value in lines}
        values = {}
        for fact in fields(cls):
            parse = _PARSERS[str(fact.type)]
            printed_name = fact.name.removeprefix("has_")
            values[fact.name] = parse(found.get(printed_name, ""))
        return cls(**values)  # type: ignore[arg-type]

    def is_older(self, release: str, machine_format: int) -> bool:
        """Return True if the machine has this release, and its machine format is lower than this one."""
        return release in self.formats and self.formats[release] < machine_format

    @property
    def is_too_old(self) -> bool:
        """True if the node runs, or would start, with a release that cannot run beside this version."""
        releases = [self.current]
        if self.service not in ("inactive", "failed"):
            releases.append(self.started)
        return any(self.is_older(release, layout.OLDEST_MACHINE_FORMAT) for release in releases)

    @property
    def server_state(self) -> str:
        return self.server[0] if self.server else ""

    @property
    def serving(self) -> str:
        """The release that serves visitors."""
        if self.server_state != "serving" or len(self.server) < 2:
            return ""
        return self.server[1]

    @property
    def is_pinned(self) -> bool:
        """True if no server starts before the next switch, not even after a reboot."""
        return bool(self.last_served)
