"""Finds the problems of a deployed machine, and sends them to its supervisor (../DESIGN.md, "Health")."""

import socket
import ssl
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509

from litefs_django.cluster.peers.control import ask
from litefs_django.deploy import layout
from litefs_django.deploy.as_root import worker_check
from litefs_django.deploy.common.intent import Intent, as_unfinished
from litefs_django.deploy.on_machine import daily_copy, scheduled
from litefs_django.deploy.on_machine.dns_link import DnsLink
from litefs_django.deploy.on_machine.machine_files import read_manifest, read_number, read_text
from litefs_django.deploy.on_machine.orders import Peers, ServerState
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.supervisor_status import ask_status
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.errors import SupervisorError
from litefs_django.system.paths import exists
from litefs_django.system.threads import Loop, failing_loops

_INTERVAL = 2.0  # seconds
_PEER_INTERVAL = 15.0
_TIMEOUT = 3.0
_CADDY_TIMEOUT = 2.0
_CERTIFICATE_INTERVAL = 60.0  # until a good certificate is checked again

_LAST_PART = 1 / 6  # of a certificate's lifetime; Caddy renews it when a third is left
_MAX_NOTICE = timedelta(days=14)  # a certificate with more time left is never reported


class _Server(NamedTuple):
    """The server's state. It is replaced as a whole, because another thread reads it."""

    state: ServerState
    release: Path
    is_held: bool
    paused_until: float | None = None  # while requests wait for a migration, the time at which the first ones give up


class Reporter:
    """Checks the server, the jobs, Caddy and the DNS service.

    Each check that uses the network has its own thread, so it delays neither the server nor the report of a hold.
    """

    def __init__(self, config: SupervisorConfig, peers: Peers) -> None:
        self._config = config
        self._peers = peers
        self._good_until: dict[str, float] = {}  # of each domain's certificate, by the monotonic clock
        self._dns = DnsLink(config)
        self._daily_copy = daily_copy.DailyCopy(config.name, has_backup=bool(config.backup))
        self._server = _Server("waiting", here.CURRENT.resolve(), is_held=True)
        self._pause_lock = threading.Lock()  # for here.PAUSED
        self._sent: dict[str, object] = {}  # the last report of each source; only that source's thread uses it
        self._loops = [
            Loop("server-report", self.report_server, _INTERVAL),
            Loop("jobs-report", self.report_jobs, _INTERVAL),
            Loop("caddy-report", self.report_caddy, _INTERVAL),
            Loop("dns-report", self.report_dns, _INTERVAL),
            Loop("later-runs", self.ask_for_later_runs, _PEER_INTERVAL),
            Loop("daily-copy", self._daily_copy.step, daily_copy.INTERVAL),
        ]

    def start(self) -> None:
        for loop in self._loops:
            loop.start().wake()

    def set_server(self, state: ServerState, release: Path, *, is_held: bool) -> None:
        """Report the server's state in the background. `is_held` is True if no server runs, on purpose."""
        # A pause begins with a hold, and includes the start after it.
        paused_until = self._server.paused_until if state in ("held", "starting") else None
        if state == "held" and paused_until is None:
            paused_until = time.monotonic() + layout.MAX_WAIT
        self._server = _Server(state, release, is_held, paused_until)
        # The waiting room opens next, and answers health checks by this file.
        self._update_pause()
        for loop in self._loops:
            loop.wake()

    def _update_pause(self) -> None:
        """Create or remove here.PAUSED. While it exists, /litefs/serving has the status 200.

        All machines wait at once, so a balancer that skipped them would fail the requests. But without a deploy, a
        pinned machine may be held for days, while the others serve.
        """
        with self._pause_lock:
            paused_until = self._server.paused_until
            if paused_until is not None and (time.monotonic() < paused_until or exists(here.LOCK_TOKEN)):
                here.PAUSED.touch()
            else:
                here.PAUSED.unlink(missing_ok=True)

    def report_server(self) -> None:
        """Update here.PAUSED. Report the server's state, failing threads, and an unfinished litefs_deploy."""
        self._update_pause()
        state, release, is_held, _ = self._server
        node = self._config.name
        problems = [Rule.NODE_FAULT.problem(text, node) for text in failing_loops()]
        if state == "outdated":
            problems.append(
                Rule.RELEASE_OUTDATED.problem("This machine has missed a deploy, and runs no server.", node)
            )
        elif state == "failed":
            problems.append(Rule.RELEASE_FAILED.problem(f"Release {release.name} does not start.", node))
        self._send("server", [*problems, *self._unfinished()], held=is_held)

    def _unfinished(self) -> Iterator[Problem]:
        """Yield the operation whose command has ended too early, unless a later one has replaced it."""
        if exists(here.LOCK_TOKEN):
            # A command is still running.
            return
        intent = Intent.parse(read_text(here.INTENT))
        newest = max(read_number(here.GENERATION), self._peers.newest)
        if exists(here.NEXT_SECRET):
            yield as_unfinished("change-cluster-secret")
        elif intent and not intent.is_done and intent.generation >= newest:
            yield as_unfinished(intent.action, intent.values)

    def report_jobs(self) -> None:
        """Report scheduled commands that fail or hang, workers that keep exiting, and a failing daily copy."""
        node = self._config.name
        commands = read_manifest(here.CURRENT).get("schedule", {})
        runs = list(scheduled.last_runs(commands))
        problems = [run.as_problem(commands[run.unit], node) for run in runs if run.failure]
        problems.extend(scheduled.overdue_runs(commands, node))
        problems.extend(self._daily_copy.problems())
        for fault in worker_check.read_exiting_workers(here.EXITING_WORKERS, here.CURRENT.resolve()):
            problems.append(Rule.WORKER_EXITS.problem(fault, node, worker_check.FIX))
        self._send("jobs", problems, scheduled_runs={run.unit: run.ended for run in runs})

    def report_caddy(self) -> None:
        """Report a stopped Caddy, or else the certificates that are missing or expire soon."""
        node = self._config.name
        manifest = read_manifest(here.CURRENT)
        try:
            socket.create_connection(("127.0.0.1", here.PROXY_PORT), _CADDY_TIMEOUT).close()
        except TimeoutError:
            # The supervisor reports a Caddy that hangs, because its probes of the server pass through Caddy.
            pass
        except ConnectionError:
            self._send("caddy", [Rule.CADDY_DOWN.problem("Caddy is not running.", node)])
            return
        domains = [manifest["domain"], *manifest.get("other_domains", ())]
        due = [domain for domain in domains if time.monotonic() >= self._good_until.get(domain, 0.0)]
        problems = []
        for domain in due:
            if fault := self._check_certificate(domain):
                problems.append(Rule.CERTIFICATE_EXPIRES.problem(fault, node))
        self._send("caddy", problems)

    def _check_certificate(self, domain: str) -> str | None:
        """Return the fault of the domain's certificate, if any. After a good one, postpone the next check."""
        try:
            certificate = _fetch_certificate(domain)
        except ssl.SSLError:
            # A new domain gets into templates/public.Caddyfile only in the last step of its deploy.
            is_public = f"https://{domain}" in read_text(here.PUBLIC_SUMMARY).split()
            return f"Caddy has no certificate for {domain}." if is_public else None
        except OSError:
            # Without a connection, the certificate is unknown.
            return None
        now = datetime.now(UTC)
        end = certificate.not_valid_after_utc
        lifetime = end - certificate.not_valid_before_utc
        if end - now < min(lifetime * _LAST_PART, _MAX_NOTICE):
            verb = "expires" if now < end else "expired"
            return f"The certificate of {domain} {verb} on {end:%Y-%m-%d %H:%M} UTC."
        self._good_until[domain] = time.monotonic() + _CERTIFICATE_INTERVAL
        return None

    def report_dns(self) -> None:
        self._send("dns", self._dns.update())

    def ask_for_later_runs(self) -> None:
        """Forget the failure of a scheduled command if another machine has run that command since."""
        for name in self._config.others:
            units = read_manifest(here.CURRENT).get("schedule", ())
            if any(run.failure for run in scheduled.last_runs(units)):
                status = ask_status(self._config.peers, name, _TIMEOUT)
                scheduled.forget_runs_before(status.scheduled_runs)

    def _send(self, source: str, problems: Iterable[Problem], **facts: Any) -> None:
        """Send a report if it has changed. That is enough, because this process ends with its supervisor."""
        report = {"problems": [asdict(problem) for problem in problems], **facts}
        if report == self._sent.get(source):
            return
        # A request that times out may still arrive. After a failure, the next report must be sent in any case.
        self._sent.pop(source, None)
        try:
            ask(self._config.run_path, "report", timeout=_TIMEOUT, source=source, **report)
        except SupervisorError:
            return
        self._sent[source] = report


def _fetch_certificate(domain: str) -> x509.Certificate:
    """Return the certificate that this machine's Caddy shows to visitors or to the balancer. Raise OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the site may have its own authority
    with (
        socket.create_connection(("127.0.0.1", layout.PUBLIC_PORT), _CADDY_TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname=domain) as connection,
    ):
        return x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")
