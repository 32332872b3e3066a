"""The worker's name up to machine format 6, which a site's own copy of gunicorn.conf.py may still use."""

from __future__ import annotations

from litefs_django.server.asgi import Worker as Worker
