"""The worker's name up to 482b8005, which a site's own copy of gunicorn.conf.py may still use."""

from __future__ import annotations

from litefs_django.server.asgi import Worker as Worker
