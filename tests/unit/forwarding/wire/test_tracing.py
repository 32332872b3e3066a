import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from litefs_django.forwarding.wire.http_client import _traced
from litefs_django.forwarding.wire.transport import OutgoingRequest
from tests.unit.forwarding.wire.test_clients import in_memory


def test_the_trace_continues_on_the_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    headers = [("Host", "x"), ("Traceparent", "of the visitor")]
    outgoing = OutgoingRequest(
        url="http://x", method="POST", target="/", headers=headers, body=in_memory(b""), timeout=1, connect_timeout=1
    )
    with provider.get_tracer("site").start_as_current_span("request") as span, _traced(outgoing) as with_trace:
        assert [name for name, _ in with_trace.headers] == ["Host", "traceparent"]
        assert f"{span.get_span_context().trace_id:032x}" in dict(with_trace.headers)["traceparent"]
