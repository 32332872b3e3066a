"""gunicorn's settings for a local node. An older gunicorn ignores those that it lacks."""

from __future__ import annotations

control_socket_disable = True  # it would be in the home directory
loglevel = "warning"
