"""A mail server and an HTTP server that record what they receive."""

import asyncio
import email.policy
import json
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import django
from aiosmtpd.controller import Controller

from tests.support.machine import CleanedUp
from tests.support.network import Network

TOKEN = "s3cr3t-t0ken"


class Recipients(CleanedUp):
    """Listens on a host of the network, which has no route out. Paths with "hangs" or "fails" do that."""

    def __init__(self, network: Network, host: int = 1) -> None:
        self._network, self._host = network, host
        self._stack = ExitStack()
        self.address = network.address(host)
        self.mails: list[tuple[str, str]] = []  # subjects and bodies
        self.posts: list[dict[str, Any]] = []
        self.heartbeats = 0
        self.paths: list[str] = []
        self.body = b""  # of each HTTP response
        self.hangs = False  # the mail server
        self.refused: set[str] = set()  # addresses whose mail is rejected
        self.alerts = {
            "MAIL_ADMINS": True,
            "URLS": [f"json://{self.address}/{TOKEN}"],
            "HEARTBEAT_URL": f"http://{self.address}/{TOKEN}",
            "SITE": "shop.example",
        }
        admin = "owner@shop.example"
        self.django: dict[str, Any] = {
            "EMAIL_SUBJECT_PREFIX": "",
            "ADMINS": [admin if django.VERSION >= (6,) else ("", admin)],
        }
        if django.VERSION >= (6, 1):
            self.django["MAILERS"] = {"default": {"OPTIONS": {"host": self.address}}}
        else:
            self.django |= {"EMAIL_BACKEND": "django.core.mail.backends.smtp.EmailBackend", "EMAIL_HOST": self.address}

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:  # noqa: N802
        if self.hangs:
            await asyncio.Event().wait()
        if session.peer[0] in self.refused:
            return "451 Try again later"
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        self.mails.append((str(mail["Subject"]), mail.get_content()))
        return "250 OK"

    def start(self) -> None:
        recipients, ended = self, threading.Event()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                recipients.heartbeats += 1
                self.answer()

            def do_POST(self) -> None:
                recipients.posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                self.answer()

            def answer(self) -> None:
                recipients.paths.append(self.path)
                if "hangs" in self.path:
                    ended.wait()
                else:
                    self.send_response_only(500 if "fails" in self.path else 200)
                    self.end_headers()
                    self.wfile.write(recipients.body)

        with self._network.visiting(self._host):
            smtp = Controller(self, self.address, 25, server_hostname="mail", ready_timeout=60)
            smtp.start()
            self._stack.callback(smtp.stop)
            http = self._stack.enter_context(ThreadingHTTPServer((self.address, 80), Handler))
        threading.Thread(target=http.serve_forever, daemon=True).start()
        self._stack.callback(http.shutdown)
        self._stack.callback(ended.set)

    def clean_up(self) -> None:
        self._stack.close()
