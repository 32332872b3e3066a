"""Answers with the JSON of litefs_status, so that a deploy need not load the site for it (`status` in machine.sh)."""

import json
import logging
import socket
from functools import partial
from pathlib import Path

from litefs_django.health.status.collecting import cluster_status
from litefs_django.health.status.json_format import as_dict
from litefs_django.supervisor.start import health_settings
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system import unix_socket
from litefs_django.system.threads import Loop, run_in_thread

logger = logging.getLogger(__name__)

_TIMEOUT = 5.0  # seconds
_PAUSE = 0.05  # after each connection or error; otherwise, the thread sleeps in accept()


def serve_status(path: Path, config: SupervisorConfig) -> None:
    """Answer in threads, until the process ends. Each answer asks all nodes."""
    listener = unix_socket.listen(path)

    def accept() -> None:
        connection, _ = listener.accept()
        run_in_thread(partial(_answer, connection, config))

    Loop("status", accept, _PAUSE).start()


def _answer(connection: socket.socket, config: SupervisorConfig) -> None:
    """Answer any HTTP request. Without an answer, the client runs litefs_status."""
    with connection, connection.makefile("rb") as request:
        try:
            connection.settimeout(_TIMEOUT)
            # Skip the request's headers, which end with an empty line.
            while request.readline().strip():
                pass
            status = cluster_status(health_settings.read(config.run_path), config.peers)
            body = json.dumps(as_dict(status)).encode()
            connection.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        except Exception as error:
            logger.warning("could not report the status: %r", error)
