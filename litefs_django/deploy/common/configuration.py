"""The setting LITEFS_DEPLOY. Its values end up in units, Caddy's configuration and commands, so they are checked."""

import json
import re
import shlex
import unicodedata
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from difflib import get_close_matches
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.layout import FIRST_SITE, NODE_PORTS, SiteLayout

_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_DOMAIN = rf"({_LABEL}\.)+[a-z]([a-z0-9-]{{0,61}}[a-z0-9])"
_DESTINATION = r"(?!-)[\w.@:/\[\]-]+"  # ssh would take a leading hyphen for an option
# These follow "litefs-" in the names of what all sites share.
_TAKEN_NAMES = ("certificates", "deploy", "dns", "firewall", "machine", "updates")
_UPLOADS = r"(?=.)((?!\.\.?/)[^/*\0]+/)*([^/*\0]+\.\w+)?"  # a directory with a final slash, or a file with a suffix


@dataclass(frozen=True, kw_only=True)
class DeploySettings:
    """LITEFS_DEPLOY, with a field for each key. `_KEYS` describes the values."""

    domains: list[str]
    redirects: dict[str, str] = field(default_factory=dict)
    machines: dict[str, str]
    witnesses: list[str] = field(default_factory=list)
    site: str = FIRST_SITE
    port: int = NODE_PORTS[0]
    memory: int | None = None  # megabytes
    dns: str | None = None
    dns_ttl: int = 60
    balancer: bool = False
    trusted_proxies: list[str] = field(default_factory=list)
    env_file: str = ".env.production"
    packages: list[str] = field(default_factory=list)
    build: list[str] = field(default_factory=lambda: ["python manage.py collectstatic --noinput"])
    workers: list[str] = field(default_factory=list)
    schedule: dict[str, str] = field(default_factory=dict)
    check_path: str = "/"
    public_uploads: bool | list[str] = False
    directories: list[str] = field(default_factory=list)
    shared_directories: list[str] = field(default_factory=list)
    include: list[str] = field(default_factory=list)

    def environment_path(self, project: Path) -> Path:
        return project / Path(self.env_file).expanduser()

    @property
    def layout(self) -> SiteLayout:
        return SiteLayout(self.site, self.port)

    @property
    def data_nodes(self) -> list[str]:
        return [name for name in self.machines if name not in self.witnesses]

    @property
    def private_proxies(self) -> list[str]:
        """The trusted proxies whose requests do not cross the internet, and so need no TLS."""
        networks = map(ip_network, self.trusted_proxies)
        return [str(network) for network in networks if not (network[0].is_global or network[-1].is_global)]


def _matches(pattern: str) -> Callable[[object], bool]:
    return lambda value: isinstance(value, str) and re.fullmatch(pattern, value, re.ASCII) is not None


def is_domain(value: object) -> bool:
    return _matches(_DOMAIN)(value)


def is_site_name(value: object) -> bool:
    """A hyphen would make one site's units look like those of another."""
    return _matches("[a-z][a-z0-9]{0,15}")(value) and value not in _TAKEN_NAMES


def _is_command(value: object) -> bool:
    try:
        return isinstance(value, str) and "\0" not in value and bool(shlex.split(value))
    except ValueError:
        return False


def _is_relative_path(value: object) -> bool:
    return isinstance(value, str) and value.isprintable() and bool(value.strip("./")) and not value.startswith("/")


def _is_shared_directory(value: object) -> bool:
    """Return True for a relative path. Below STATIC_ROOT, it needs plain names: it becomes part of a Caddyfile."""
    if isinstance(value, str) and Path(value).is_relative_to("STATIC_ROOT"):
        return bool(re.fullmatch(r"STATIC_ROOT(/\w[\w.~-]*)+/?", value, re.ASCII))
    return _is_relative_path(value)


def _is_network(value: object) -> bool:
    try:
        return isinstance(value, str) and "%" not in value and ip_network(value).prefixlen > 1
    except ValueError:
        return False


def _list_of(is_valid: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, list) and all(map(is_valid, value))


def _dict_of(is_key: Callable[[object], bool], is_value: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, dict) and all(map(is_key, value)) and all(map(is_value, value.values()))


# The test of each key, and what to write.
_KEYS: dict[str, tuple[Callable[[object], bool], str]] = {
    "DOMAINS": (_list_of(is_domain), "a list of domain names in lower case, like ['www.example.com']"),
    "REDIRECTS": (
        _dict_of(is_domain, is_domain),
        "domain names in lower case, each with the one that its visitors get, like {'example.com': 'www.example.com'}",
    ),
    "MACHINES": (
        _dict_of(_matches(_LABEL), _matches(_DESTINATION)),
        "names of lower-case letters, digits and hyphens, each with a destination for ssh, like "
        "{'web1': 'root@203.0.113.1'}, or with a port {'web1': 'ssh://root@203.0.113.1:2222'}. Put other options, "
        "such as a key, into ~/.ssh/config",
    ),
    "WITNESSES": (_list_of(_matches(_LABEL)), "a list of names in MACHINES"),
    "SITE": (is_site_name, f"up to 16 lower-case letters and digits, like 'shop', but not {', '.join(_TAKEN_NAMES)}"),
    "PORT": (
        lambda value: type(value) is int and value in NODE_PORTS[::2],
        f"an even number from {NODE_PORTS[0]} to {NODE_PORTS[-2]}",
    ),
    "MEMORY": (
        lambda value: value is None or (type(value) is int and 100 <= value <= 10**6),
        "a number of megabytes from 100 upwards, like 600, or None",
    ),
    "DNS": (
        lambda value: value is None or _matches(r"[a-z][a-z0-9]*")(value),
        "the name of a provider of dns-lexicon in lower case, like 'cloudflare' or 'hetzner', or None",
    ),
    "DNS_TTL": (lambda value: type(value) is int and 0 < value <= 86400, "a number of seconds from 1 to 86400"),
    "BALANCER": (lambda value: isinstance(value, bool), "True or False"),
    "TRUSTED_PROXIES": (
        _list_of(_is_network),
        "a list of the proxies' addresses or networks, like ['10.0.0.2', '173.245.48.0/20'], but not all addresses",
    ),
    "ENV_FILE": (_matches(r"[^\0]+"), "a path, like '.env.production'"),
    "PACKAGES": (_list_of(_matches(r"[a-z0-9][a-z0-9.+-]*[a-z0-9+]")), "a list of Debian packages, like ['gettext']"),
    "BUILD": (_list_of(_is_command), "a list of command lines, like ['python manage.py collectstatic --noinput']"),
    "WORKERS": (_list_of(_is_command), "a list of command lines, like ['python manage.py run_huey']"),
    "SCHEDULE": (
        _dict_of(_is_command, _matches(r"[\w *:,./~+-]+")),
        "management commands, each with a time in the format of systemd.time(7), like {'clearsessions': 'daily'}",
    ),
    "CHECK_PATH": (_matches(r"/[!-~]*"), "the path of a page, like '/'"),
    "PUBLIC_UPLOADS": (
        lambda value: isinstance(value, bool) or _list_of(_matches(_UPLOADS))(value),
        "a list of files below MEDIA_ROOT, or of directories that end with a slash, like ['avatars/', 'default.png'], "
        "or True for all",
    ),
    "DIRECTORIES": (_list_of(_is_relative_path), "a list of directories, relative to manage.py, like ['data']"),
    "SHARED_DIRECTORIES": (
        _list_of(_is_shared_directory),
        "a list of directories, relative to manage.py or below STATIC_ROOT, like ['data/assets', 'STATIC_ROOT/charts']",
    ),
    "INCLUDE": (_list_of(_is_relative_path), "a list of paths, relative to manage.py, like ['static/dist', '**/*.mo']"),
}
assert list(_KEYS) == [option.name.upper() for option in fields(DeploySettings)]


def _describe_invalid(key: str, value: object) -> str:
    if key == "DOMAINS" and isinstance(value, list):
        invalid_names = [name for name in value if isinstance(name, str) and not is_domain(name)]
        for name in invalid_names:
            if advice := _domain_advice(name):
                return f"{name!r} is not valid. {advice}"
    return f"{value!r} is not valid. Write {_KEYS[key][1]}."


def _domain_advice(name: str) -> str:
    """Return what to write instead of an invalid domain, or ""."""
    list_them = "The command takes one domain, and \"DOMAINS\" a list, like ['example.com', 'www.example.com']."
    if "*" in name or name.startswith("."):
        return f"The machines get no certificates for wildcards, so name each domain. {list_them}"
    if re.search(r"\w[, ]+\w", name):
        return list_them
    host = re.sub(r"^https?://|\.?(:\d+)?(/.*)?$", "", unicodedata.normalize("NFKC", name).strip().lower())
    if "@" in host or _is_network(host) or _is_network(name):
        return "The site needs a domain, before the machines: litefs_deploy www.example.com root@203.0.113.1"
    # Python's codec "idna" turns ß into ss, which is another domain.
    labels = (label if label.isascii() else f"xn--{label.encode('punycode').decode()}" for label in host.split("."))
    encoded = ".".join(labels)
    if not is_domain(encoded):
        return ""
    if host.isascii():
        return f"Write only the name, in lower case: {encoded!r}."
    return f"Write its ASCII form: {encoded!r}."


def parse_deploy_settings(raw: Mapping[str, Any]) -> DeploySettings:
    """Return the validated settings. Raise DeployError for the first mistake."""
    for key, value in raw.items():
        if key not in _KEYS:
            near = get_close_matches(key.upper(), _KEYS, n=1)
            hint = f"Did you mean {near[0]!r}?" if near else f"The keys are: {', '.join(_KEYS)}."
            raise DeployError(f'LITEFS_DEPLOY["{key}"] is not a known key. {hint}')
        is_valid, _ = _KEYS[key]
        if not is_valid(value):
            raise DeployError(f'LITEFS_DEPLOY["{key}"]: {_describe_invalid(key, value)}')
    for key in ("DOMAINS", "MACHINES"):
        if not raw.get(key):
            raise DeployError(f'LITEFS_DEPLOY["{key}"] is missing. Write {_KEYS[key][1]}.')
    found = DeploySettings(**{key.lower(): value for key, value in raw.items()})
    _check_redirects(found)
    _check_conflicts(found)
    return found


def _check_redirects(found: DeploySettings) -> None:
    key = 'LITEFS_DEPLOY["REDIRECTS"]'
    for source, target in found.redirects.items():
        if target in found.redirects:
            raise DeployError(
                f"{key}: {target} redirects, too. Let {source} redirect to a domain that serves the site."
            )
    # The checks and the links use the first domain, and each one needs a certificate.
    named = dict.fromkeys([*found.domains, *found.redirects.values(), *found.redirects])
    domains = sorted(named, key=lambda domain: domain in found.redirects)
    if set(domains) != set(found.domains) or domains[0] != found.domains[0]:
        raise DeployError(
            f'{key}: "DOMAINS" must have each of these domains, and its first one must not redirect. Write '
            f'"DOMAINS": {json.dumps(domains)}.'
        )


def _check_conflicts(found: DeploySettings) -> None:
    if not set(found.witnesses) < set(found.machines):
        raise DeployError(f'LITEFS_DEPLOY["WITNESSES"]: {found.witnesses!r} must be some, but not all, of MACHINES.')
    if found.balancer and found.dns not in (None, "cloudflare"):
        raise DeployError(
            f'LITEFS_DEPLOY["DNS"]: {found.dns!r} would point the domains to the machines, but with "BALANCER" they '
            "point to a load balancer. Use only one of them."
        )
    if len(found.machines) == 2:
        raise DeployError(
            "Two machines tolerate no failure, because the primary needs a majority. Add a third one, which can be a "
            'small witness (--witness, or LITEFS_DEPLOY["WITNESSES"]), or use one machine with a backup.'
        )
