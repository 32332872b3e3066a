"""Responses that leave their body to a web server, as with X-Accel-Redirect. Their Content-Length is that of a file.

Between the nodes, such a response would look like one that has broken off. So it travels with its real length:

    Content-Length: 0
    Litefs-Django-Length: 0 1048576
"""

from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from litefs_django.checks.setups import Setup, current_setup
from litefs_django.forwarding.log import warn_rarely
from litefs_django.forwarding.wire.headers import Headers

LENGTH = "Litefs-Django-Length"

_FILE_HEADERS = ("X-Accel-Redirect", "X-Sendfile")
# Keys in request.META. A proxy sets one of the headers, and only a web server sets the last variable.
_SIGNS_OF_WEB_SERVER = (
    "HTTP_FORWARDED",
    "HTTP_VIA",
    "HTTP_X_FORWARDED_FOR",
    "HTTP_X_FORWARDED_HOST",
    "HTTP_X_FORWARDED_PROTO",
    "HTTP_X_REAL_IP",
    "DOCUMENT_ROOT",
)


def file_header(response: HttpResponseBase) -> str | None:
    """Return the name of the header that asks a web server to send a file."""
    return next((name for name in _FILE_HEADERS if response.has_header(name)), None)


def send_real_length(response: HttpResponseBase) -> None:
    """On the primary: replace a Content-Length that is not the length of the content."""
    declared = response.get("Content-Length")
    if declared is None or not isinstance(response, HttpResponse):
        return
    real = str(len(response.content))
    if declared != real:
        response["Content-Length"] = real
        response[LENGTH] = f"{real} {declared}"


def with_declared_length(headers: Headers, lengths: str) -> Headers:
    """On the first node: undo `send_real_length`, unless a web server on the way has put the file in."""
    real, _, declared = lengths.partition(" ")
    sent = ("content-length", real)
    return [(name, declared if (name.lower(), value) == sent else value) for name, value in headers]


def warn_if_ignored(request: HttpRequest, response: HttpResponseBase) -> None:
    """Log the fix if the response leaves its file to a web server, but none will send it."""
    header = file_header(response)
    if header is None:
        return
    if current_setup() is Setup.DEPLOYED:
        cause = "the web server of a deployed site ignores that header"
    elif request.META.keys().isdisjoint(_SIGNS_OF_WEB_SERVER):
        cause = "the request has no header of a web server, such as X-Forwarded-For"
    else:
        return
    match = request.resolver_match
    warn_rarely(
        "%s has responded with %s, but %s. Unless a web server acts on it, the visitor gets no file. Return a "
        'FileResponse. With django-sendfile2, set SENDFILE_BACKEND = "django_sendfile.backends.simple".',
        "A view" if match is None else match._func_path,
        header,
        cause,
    )
