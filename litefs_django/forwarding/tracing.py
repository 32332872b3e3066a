"""Continues OpenTelemetry's trace on the primary. Unlike Sentry, OpenTelemetry does not instrument http.client."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from litefs_django.forwarding.transport import OutgoingRequest


@contextmanager
def traced(outgoing: OutgoingRequest) -> Iterator[OutgoingRequest]:
    """Record the block as a span, if the site uses OpenTelemetry. Yield the request with the headers of that span."""
    if "opentelemetry.sdk.trace" not in sys.modules:
        yield outgoing
        return
    from opentelemetry import propagate, trace

    with trace.get_tracer("litefs_django").start_as_current_span(outgoing.method, kind=trace.SpanKind.CLIENT):
        added: dict[str, str] = {}
        propagate.inject(added)
        replaced = {name.lower() for name in added}
        kept = [(name, value) for name, value in outgoing.headers if name.lower() not in replaced]
        yield replace(outgoing, headers=[*kept, *added.items()])
