"""Names on the machines. machine.sh and the templates use the same ones, and so does each earlier release."""

from __future__ import annotations

from pathlib import Path

SETTINGS_MODULE = "litefs_settings"
SETTINGS_FILE = f"{SETTINGS_MODULE}.py"
RESULT = "litefs_deploy result: "  # begins the line with the result of a task; the site may print others
OFFLINE_SETTINGS = "litefs_django.deploy.on_machine.offline_settings"
HOST_SUFFIX = ".litefs.internal"
PUBLIC_PORT = 443
RELAY_PORT = 20204
PROXY_PORT = 20205
LOOP_STATUS = 508  # Caddy's answer to a proxy that would be redirected in a loop
MAX_WAIT = 60  # seconds that a request may wait for a server

CURRENT = Path("/srv/litefs-site/current")
GENERATION = Path("/srv/litefs-site/generation")
PUBLIC_CADDYFILE = Path("/etc/caddy/public.Caddyfile")

STATE = Path("/var/lib/litefs-site")
NEWEST_GENERATION = STATE / "newest_generation"  # the highest one that another machine has reported
SCHEDULED = STATE / "scheduled"  # the last result of each scheduled command

RUN = Path("/run/litefs-site")
SERVER_STATUS = RUN / "server"
STARTED = RUN / "started"  # a link to the release of litefs_run
WORKERS_LOCK = RUN / "workers"
EXITING_WORKERS = RUN / "exiting_workers"
PAUSED = RUN / "paused"  # exists while requests wait for a migration, and can still succeed

DNS_PROGRAM = Path("/srv/litefs-dns/current")
DNS_CONFIG = Path("/etc/litefs-site/dns.json")
DNS_STATE = Path("/run/litefs-site-dns/state.json")
DNS_BRIEFING = RUN / "dns_briefing.json"

HOLD_WORKERS = Path("/run/litefs-deploy/hold-workers")
HOLD_REQUESTS = Path("/run/litefs-deploy/hold-requests")
