"""Calls of functions with @runs_on_primary, in the form of requests and responses. function_caller.py sends them.

A call is a POST request, so it is forwarded and confirmed like any other, and starts at most once. Its body has a
signature of its own, so that no forwarded request of a visitor can pass for a call.
"""

import io
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from operator import attrgetter
from traceback import format_exception
from typing import Any

from django.conf import settings
from django.core import signing
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.wsgi import WSGIRequest
from django.http import HttpRequest, HttpResponse, HttpResponseForbidden
from django.http.response import HttpResponseBase

from litefs_django.conf import site_conf

PATH = "/litefs/call"
CONTENT_TYPE = "application/x-litefs-call+json"
OUTSIDE_OF_TRANSACTION = "may run on another node, outside of this transaction. Move atomic() into the function."

# In the environ of calls that this process makes. Visitors cannot set it.
_IS_OWN = "litefs_django.call"

_functions: dict[str, Callable[..., Any]] = {}


def register(function: Callable[..., Any]) -> str:
    """Allow other nodes to call this function. Return its name."""
    name = f"{function.__module__}:{function.__qualname__}"
    _functions[name] = function
    return name


def convert_arguments(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    return _through_json([args, kwargs], f"{name} was not called, because an argument is not JSON")


def run(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    if name not in _functions:
        # The decorator registers the function when its module is imported.
        module, _, _ = name.partition(":")
        import_module(module)
    if name not in _functions:
        raise ImproperlyConfigured(f"The primary has no function {name} with @runs_on_primary. Deploy it to all nodes.")
    result = _functions[name](*args, **kwargs)
    return _through_json(result, f"{name} has run and saved its changes, but its result is not JSON")


def _through_json(value: Any, problem: str) -> Any:
    try:
        return json.loads(json.dumps(value))
    except (TypeError, ValueError) as error:
        raise TypeError(f"{problem}: {error}. Use a primary key or a string instead.") from None


def as_request(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> HttpRequest:
    """Return the request that calls this function. Only this process can create one that passes `is_own`."""
    body = _signer().sign_object([name, args, kwargs]).encode()
    # A proxy in front of the primary may serve several sites.
    host = next((host.lstrip(".") for host in settings.ALLOWED_HOSTS if host and host != "*"), "localhost")
    environ = {
        _IS_OWN: True,
        "REQUEST_METHOD": "POST",
        "SCRIPT_NAME": os.environ.get("SCRIPT_NAME", ""),  # gunicorn's prefix
        "PATH_INFO": PATH,
        "SERVER_NAME": host,
        "SERVER_PORT": "80",
        "HTTP_HOST": host,
        "HTTP_ACCEPT": "application/json",
        "CONTENT_LENGTH": str(len(body)),
        "wsgi.input": io.BytesIO(body),
        "wsgi.url_scheme": "http",
    }
    return WSGIRequest(environ)


def is_own(request: HttpRequest) -> bool:
    return _IS_OWN in request.META


def respond(request: HttpRequest) -> HttpResponse:
    """Call the function. The response contains its result or its exception."""
    try:
        name, args, kwargs = _signer().unsign_object(request.read().decode())
    except signing.BadSignature, ValueError:
        return HttpResponseForbidden()
    try:
        result = run(name, args, kwargs)
        return HttpResponse(json.dumps({"result": result}), content_type=CONTENT_TYPE)
    except Exception as error:
        response = HttpResponse(json.dumps({"error": _describe(error)}), content_type=CONTENT_TYPE)
        response.error = error  # type: ignore[attr-defined]  # for a caller in this process
        return response


def has_failed(response: HttpResponseBase) -> bool:
    """Return True for a response of `respond` with an exception."""
    return hasattr(response, "error")


def result_of(body: bytes) -> Any:
    """Return the result in a response of `respond`, or raise its exception."""
    answer = json.loads(body)
    if "result" in answer:
        return answer["result"]
    described = answer["error"]
    error = _as_error(described["classes"], described["args"])
    error.add_note(f"On the primary:\n{described['traceback']}")
    raise error


def _signer() -> signing.Signer:
    key, *fallback_keys = site_conf.get_settings().secrets
    return signing.Signer(key=key, fallback_keys=[*fallback_keys], salt=__name__)


def _describe(error: Exception) -> dict[str, Any]:
    """Return the exception as JSON, from which `result_of` raises it again."""
    try:
        args = json.loads(json.dumps(error.args))
    except TypeError, ValueError:
        # ValidationError has lazy texts and nested errors.
        args = [getattr(error, "message_dict", None) or getattr(error, "messages", None) or str(error)]
    classes = [(base.__module__, base.__qualname__) for base in type(error).__mro__]
    return {"classes": classes, "args": args, "traceback": "".join(format_exception(error))}


def _as_error(classes: Sequence[Sequence[str]], args: Sequence[Any]) -> Exception:
    """Return an exception of the first class that this process has imported, and can create."""
    for module, name in classes:
        try:
            error_class = attrgetter(name)(sys.modules[module])
            if issubclass(error_class, Exception):
                return _create_error(error_class, args)
        except Exception:
            # The following classes are its base classes.
            continue
    return Exception(*args)


def _create_error(error_class: type[Exception], args: Sequence[Any]) -> Exception:
    try:
        return error_class(*args)
    except Exception:
        # The constructor needs objects that JSON lacks.
        error = error_class.__new__(error_class)
        error.args = tuple(args)
        return error
