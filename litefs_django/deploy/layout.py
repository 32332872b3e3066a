"""The paths, ports and other names on the machines.

machine.sh and the templates use the same ones, and so does each machine format since 3.
"""

from pathlib import Path

SETTINGS_MODULE = "litefs_settings"
SETTINGS_FILE = f"{SETTINGS_MODULE}.py"
SETTINGS_VERSION = "LITEFS_SETTINGS_VERSION"  # a setting; missing unless that file calls configure_machine
RESULT = "litefs_deploy result: "  # begins the line with the result of a task; the site may print others
OFFLINE_SETTINGS = "litefs_django.deploy.on_machine.offline_settings"
READER_SETTINGS = "litefs_django.deploy.on_machine.reader_settings"
REHEARSAL = "LITEFS_REHEARSAL"  # set for the site's code in the checks and the rehearsal
READ_ONLY = "read_only"  # a file in a release whose directory "site" belongs to root
MACHINE_FORMAT = 15  # the version of the files on a machine (DESIGN.md)
OLDEST_MACHINE_FORMAT = 15  # whose nodes can run beside those of this version
HOST_SUFFIX = ".litefs.internal"
PUBLIC_PORT = 443
RELAY_PORT = 20204
PROXY_PORT = 20205
LOOP_STATUS = 508  # Caddy's answer to a proxy that would be redirected in a loop
MAX_WAIT = 60  # seconds that a request may wait for a server
NOT_SAVED = b"Nothing was saved because the server was unavailable. Please try again.\n"
RETRY_AFTER = "10"  # seconds, after a request has waited in vain
SPARE_SPACE = 100 * 1024 * 1024  # bytes that a deploy leaves free for the running site

CURRENT = Path("/srv/litefs-site/current")
PYTHONS = Path("/srv/litefs-site/pythons")  # a directory for each build, with the link "python" once it is complete
GENERATION = Path("/srv/litefs-site/generation")
UNSWITCHED = Path("/srv/litefs-site/unswitched")  # pins the machine, and names the release that it had then
INTENT = Path("/srv/litefs-site/intent.json")
NEXT_SECRET = Path("/etc/litefs-site/next_secret")
PUBLIC_CADDYFILE = Path("/etc/caddy/public.Caddyfile")

UNITS = Path("/etc/systemd/system")
RUNNING_UNITS = Path("/run")  # has a directory for each scheduled command while it runs

STATE = Path("/var/lib/litefs-site")
NEWEST_GENERATION = STATE / "newest_generation"  # the highest one that another machine has reported
SCHEDULED = STATE / "scheduled"  # the last result of each scheduled command
DIRECTORIES = STATE / "directories"  # the kept ones, and the mount points of the shared ones
COPIES = STATE / "copies"  # the daily ones, and those from before a migration or a restore
DOWNLOAD = STATE / "download"
EXPORTED = STATE / "exported"  # copies from a release that is too old
RESTORED = STATE / "restored"
RESTORED_MOMENTS = STATE / "litefs/restored.json"  # from litefs_recover
READER_COPY = STATE / "reader_copy"
UNCOPIED = ".uncopied"  # in READER_COPY, while its files are still empty

RUN = Path("/run/litefs-site")
SERVER_STATUS = RUN / "server"
LAST_FAILURE = RUN / "last_failure"  # why litefs_run has exited (supervisor/last_failure.py)
SERVER_SOCKET = RUN / "server.socket"  # for the requests that have waited
STATUS_SOCKET = RUN / "status.socket"
READER_STATUS = RUN / "reader"
STARTED = RUN / "started"  # a link to the release of litefs_run
WORKERS_LOCK = RUN / "workers"
FINISHING_TASKS = RUN / "finishing_tasks"  # exists while the workers of the last release finish their tasks
LITEFS_RUN = RUN / "litefs"  # RUN_PATH
EXITING_WORKERS = RUN / "exiting_workers"
PAUSED = RUN / "paused"  # exists while requests wait for a migration, and balancers should keep the machine
READY_SECONDS = RUN / "seconds"  # a file for each Unix time at which Caddy may send visitors straight to the server

DNS_PROGRAM = Path("/srv/litefs-dns/current")
DNS_CONFIG = Path("/etc/litefs-site/dns.json")
DNS_STATE = Path("/run/litefs-site-dns/state.json")
DNS_BRIEFING = RUN / "dns_briefing.json"

LOCK_TOKEN = Path("/run/litefs-deploy/token")  # exists while a command has the lock
MIGRATED = Path("/run/litefs-deploy/migrated")  # a generation whose migrations this replica had in the trial
HOLD_WORKERS = Path("/run/litefs-deploy/hold-workers")  # stops WORKERS
HOLD_REQUESTS = Path("/run/litefs-deploy/hold-requests")  # stops the server, so requests wait
HOLD_READER = Path("/run/litefs-deploy/hold-reader")  # the read-only server's source: mount, copy or none
HOLD_PLAN = Path("/run/litefs-deploy/hold-plan")  # JSON: the next "release", and the "aliases" to copy
HOLD_VISITORS = Path("/run/litefs-deploy/hold-visitors")  # makes /litefs/serving respond with 503
BOOTSTRAP = Path("/run/litefs-deploy/hold-bootstrap")  # adds --bootstrap to litefs_run


def reads_marker(release: Path) -> Path:
    """Return the file that a server of this release creates if the site has READS."""
    return RUN / f"reads-{release.name}"


def offline_variables(directory: Path) -> dict[str, str]:
    """Return the variables with which the site uses the plain databases in this directory."""
    return {"DJANGO_SETTINGS_MODULE": OFFLINE_SETTINGS, "LITEFS_OFFLINE_PATH": str(directory)}
