"""Checks that the primary accepts this replica's signature."""

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

from litefs_django.forwarding import function_caller, function_calls
from litefs_django.health.status.results import Finding


def _do_nothing() -> None:
    """The replica calls this on the primary by its dotted path, so later versions must keep that."""


_NAME = function_calls.register(_do_nothing)


def check_signed_call() -> Finding:
    try:
        function_caller.call(_NAME, [], {}, subject="Its handler")
    except (OperationalError, ImproperlyConfigured) as error:
        message = f"The primary has not accepted a signed request. {error}"
        return Finding("error", "forwarding", message, 'Set the same LITEFS["SECRET"] on all nodes, and read the logs.')
    return Finding("ok", "forwarding", "the primary accepts this node's signature")
