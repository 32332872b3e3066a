"""Sentry and OpenTelemetry, which add headers to forwarded requests. They print what they would report."""

from typing import Any

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from sentry_sdk.transport import Transport


class _NoTransport(Transport):
    def capture_envelope(self, envelope: Any) -> None:
        print("SENTRY", envelope.headers.get("trace", {}).get("trace_id"), envelope.serialize(), flush=True)


class _Printer(SpanProcessor):
    def on_end(self, span: ReadableSpan) -> None:
        print("OPENTELEMETRY", span.name, flush=True)


def start() -> None:
    """Instrument this process. Nothing is sent to a server."""
    sentry_sdk.init(dsn="http://key@localhost/1", transport=_NoTransport, traces_sample_rate=1.0)
    provider = TracerProvider()
    provider.add_span_processor(_Printer())
    trace.set_tracer_provider(provider)
