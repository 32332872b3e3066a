"""gunicorn's settings for a local node."""

from __future__ import annotations

control_socket_disable = True  # it would be in the home directory
loglevel = "warning"
