"""The paths, ports and other names on the machines.

The scripts in as_root/ use the same ones. For the first site, so does each machine format since 3.
"""

from pathlib import Path

SETTINGS_MODULE = "litefs_settings"
SETTINGS_FILE = f"{SETTINGS_MODULE}.py"
SETTINGS_VERSION = "LITEFS_SETTINGS_VERSION"  # a setting; missing unless that file calls configure_machine
SETTINGS_PLACE = "LITEFS_SETTINGS_PLACE"  # a setting: the name and the port of the site at that call
RESULT = "litefs_deploy result: "  # begins the line with the result of a task; the site may print others
OFFLINE_SETTINGS = "litefs_django.deploy.on_machine.offline_settings"
READER_SETTINGS = "litefs_django.deploy.on_machine.reader_settings"
REHEARSAL = "LITEFS_REHEARSAL"  # set for the site's code in the checks and the rehearsal
READ_ONLY = "read_only"  # a file in a release whose directory "site" belongs to root
UNCOPIED = ".uncopied"  # in READER_COPY, while its files are still empty
MACHINE_FORMAT = 16  # the version of a site's files on a machine (DESIGN.md)
OLDEST_MACHINE_FORMAT = 16  # whose nodes can run beside those of this version
PUBLIC_PORT = 443
LOOP_STATUS = 508  # Caddy's answer to a proxy that would be redirected in a loop
MAX_WAIT = 60  # seconds that a request may wait for a server
NOT_SAVED = b"Nothing was saved because the server was unavailable. Please try again.\n"
RETRY_AFTER = "10"  # seconds, after a request has waited in vain
SPARE_SPACE = 100 * 1024 * 1024  # bytes that a deploy leaves free for the running site

FIRST_SITE = "site"
NODE_PORTS = range(20204, 20224)  # between the machines; each site has an even one, and the next
HOST_DOMAIN = "litefs.internal"
UNITS = Path("/etc/systemd/system")
RUNNING_UNITS = Path("/run")  # has a directory for each scheduled command while it runs


class SiteLayout:
    """The names of one of the sites on a machine (DESIGN.md, "Several sites"). The attributes are constants."""

    def __init__(self, name: str = FIRST_SITE, port: int = NODE_PORTS[0]) -> None:
        self.NAME = name
        self.IS_FIRST = name == FIRST_SITE
        self.SUFFIX = "" if self.IS_FIRST else f"-{name}"  # for the names that do not have NAME in them
        self.USER = f"litefs-{name}"
        self.UNIT = self.USER
        self.HOST_SUFFIX = f".{HOST_DOMAIN}" if self.IS_FIRST else f".{name}.{HOST_DOMAIN}"
        self.RELAY_PORT = port
        self.PROXY_PORT = port + 1

        self.ROOT = Path("/srv", self.USER)
        self.CURRENT = self.ROOT / "current"
        self.RELEASES = self.ROOT / "releases"
        self.PYTHONS = self.ROOT / "pythons"  # a directory for each build, with the link "python" once it is complete
        self.PUBLISHED = self.ROOT / "published"  # for Caddy: the generation, and a view of the releases
        self.GENERATION = self.ROOT / "generation"
        self.UNSWITCHED = self.ROOT / "unswitched"  # pins the machine, and names the release that it had then
        self.INTENT = self.ROOT / "intent.json"

        self.CONFIG = Path("/etc", self.USER)
        self.ENVIRONMENT = self.CONFIG / "environment"  # the site's variables (machines/environment.py)
        self.NEXT_SECRET = self.CONFIG / "next_secret"
        self.PUBLIC_SUMMARY = self.CONFIG / "public"  # the addresses and the issuer in PUBLIC_CADDYFILE
        self.PUBLIC_CADDYFILE = Path(f"/etc/caddy/public{self.SUFFIX}.Caddyfile")
        self.NODE_CERTIFICATE = Path(f"/etc/caddy/litefs-node{self.SUFFIX}.pem")
        self.AUTHORITY = Path(f"/etc/caddy/litefs-authority{self.SUFFIX}.pem")
        self.REQUEST_LOG = Path(f"/var/log/caddy/{self.USER}.log")

        self.STATE = Path("/var/lib", self.USER)
        self.NEWEST_GENERATION = self.STATE / "newest_generation"  # the highest one that another machine has reported
        self.SCHEDULED = self.STATE / "scheduled"  # the last result of each scheduled command
        self.DIRECTORIES = self.STATE / "directories"  # the kept ones, and the mount points of the shared ones
        self.COPIES = self.STATE / "copies"  # the daily ones, and those from before a migration or a restore
        self.DOWNLOAD = self.STATE / "download"
        self.EXPORTED = self.STATE / "exported"  # copies from a release that is too old
        self.RESTORED = self.STATE / "restored"
        self.RESTORED_MOMENTS = self.STATE / "litefs/restored.json"  # from litefs_recover
        self.READER_COPY = self.STATE / "reader_copy"

        self.SOCKET = Path(f"/run/{self.USER}.socket")  # for Caddy
        self.RUN = Path("/run", self.USER)
        self.SERVER_STATUS = self.RUN / "server"
        self.LAST_FAILURE = self.RUN / "last_failure"  # why litefs_run has exited (supervisor/last_failure.py)
        self.SERVER_SOCKET = self.RUN / "server.socket"  # for the requests that have waited
        self.STATUS_SOCKET = self.RUN / "status.socket"
        self.READER_STATUS = self.RUN / "reader"
        self.STARTED = self.RUN / "started"  # a link to the release of litefs_run
        self.STARTED_SERIAL = self.RUN / "started_serial"  # a link whose target is the serial of its ENVIRONMENT
        self.WORKERS_LOCK = self.RUN / "workers"
        self.FINISHING_TASKS = self.RUN / "finishing_tasks"  # exists while the last release's workers finish tasks
        self.LITEFS_RUN = self.RUN / "litefs"  # RUN_PATH
        self.EXITING_WORKERS = self.RUN / "exiting_workers"
        self.PAUSED = self.RUN / "paused"  # exists while requests wait, and balancers should keep the machine
        self.READY_SECONDS = self.RUN / "seconds"  # a file for each Unix time at which Caddy may take the short way

        self.DNS_USER = f"litefs-dns{self.SUFFIX}"
        self.DNS_PROGRAM = Path("/srv", self.DNS_USER, "current")
        self.DNS_CONFIG = self.CONFIG / "dns.json"
        self.DNS_STATE = Path(f"/run/{self.UNIT}-dns/state.json")
        self.DNS_BRIEFING = self.RUN / "dns_briefing.json"

        deploy = Path(f"/run/litefs-deploy{self.SUFFIX}")
        self.LOCK_TOKEN = deploy / "token"  # exists while a command has the lock
        self.NEW_ENVIRONMENT = deploy / "environment"  # the variables with which that command tries a release
        self.MIGRATED = deploy / "migrated"  # a generation whose migrations this replica had in the trial
        self.HOLD_WORKERS = deploy / "hold-workers"  # stops WORKERS
        self.HOLD_REQUESTS = deploy / "hold-requests"  # stops the server, so requests wait
        self.HOLD_READER = deploy / "hold-reader"  # the read-only server's source: mount, copy or none
        self.HOLD_PLAN = deploy / "hold-plan"  # JSON: the next "release", and the "aliases" to copy
        self.HOLD_VISITORS = deploy / "hold-visitors"  # makes /litefs/serving respond with 503
        self.BOOTSTRAP = deploy / "hold-bootstrap"  # adds --bootstrap to litefs_run

    def reads_marker(self, release: Path) -> Path:
        """Return the file that a server of this release creates if the site has READS."""
        return self.RUN / f"reads-{release.name}"

    def proxy_address(self, node: str) -> str:
        """Return the host and the port at which a node's Caddy answers the other nodes."""
        return f"{node}{self.HOST_SUFFIX}:{self.PROXY_PORT}"

    def for_templates(self) -> dict[str, object]:
        """Return the value of the variable `layout`, which has this module's constants, too."""
        return {name: value for name, value in (globals() | vars(self)).items() if name.isupper()}


def offline_variables(directory: Path) -> dict[str, str]:
    """Return the variables with which the site uses the plain databases in this directory."""
    return {"DJANGO_SETTINGS_MODULE": OFFLINE_SETTINGS, "LITEFS_OFFLINE_PATH": str(directory)}
