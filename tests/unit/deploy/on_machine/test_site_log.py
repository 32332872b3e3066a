"""The log of a deployed site. Each site runs in a process of its own, because LOGGING is global."""

import os
import re
import subprocess
import sys
from typing import Any

import pytest

_SITE = r"""
import io, logging, os, sys
from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.http import HttpResponse
from django.urls import path
from litefs_django.deploy.on_machine import application

def fail(request, error):
    raise error(request.META["QUERY_STRING"].replace("+", "\n"))

urlpatterns = [
    path("form", lambda request: HttpResponse()),
    path("fields", lambda request: HttpResponse(len(request.GET))),
    path("denied", fail, {"error": PermissionDenied}),
    path("bug", fail, {"error": ValueError}),
    path("large", lambda request: HttpResponse(status=413)),
]
early = logging.getLogger("litefs_django.server")  # as in a worker class, before LOGGING is applied
settings.configure(
    ROOT_URLCONF="__main__", SECRET_KEY="k", ALLOWED_HOSTS=["site.test"], LOGGING=eval(sys.argv[1]),
    MIDDLEWARE=["django.middleware.common.CommonMiddleware", "django.middleware.csrf.CsrfViewMiddleware"],
)
site = application.wsgi("")

def ask(path, query="", method="GET", host="site.test"):
    environ = {"REQUEST_METHOD": method, "PATH_INFO": path, "QUERY_STRING": query, "HTTP_HOST": host}
    site(environ | {"wsgi.input": io.BytesIO(), "HTTP_X_FORWARDED_FOR": "192.0.2.7"}, lambda *_: None)

exec(sys.argv[2])
"""
_EVENTS = {
    "CSRF cookie not set": "ask('/form', method='POST')",
    "Invalid HTTP_HOST header": "ask('/form', host='other.test')",
    "DATA_UPLOAD_MAX_NUMBER_FIELDS": "ask('/fields', '&' * 2000)",
    "Permission denied": "ask('/denied', 'staff-only')",
    "Too Large": "ask('/large')",
    "Internal Server Error": "ask('/bug')",
    "A view hangs": "early.warning('A view hangs:\\nFile views.py')",
}
_CONSOLE = {"class": "logging.StreamHandler", "formatter": "own"}
_NULL = {"class": "logging.NullHandler"}


def log_of(code: str, config: dict[str, Any] | None = None) -> str:
    logging = config and {"version": 1, "formatters": {"own": {"format": "OWN %(message)s"}}, **config}
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    command = [sys.executable, "-c", _SITE, repr(logging or {}), code]
    return subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT, text=True)


def with_handler(handler: dict[str, Any], *names: str, **options: Any) -> dict[str, Any]:
    loggers = {name: {"handlers": ["own"], **options} for name in names}
    return {"disable_existing_loggers": False, "handlers": {"own": handler}, "loggers": loggers}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("config", "own"),
    [
        (None, 0),
        (with_handler(_CONSOLE, ""), 7),
        (with_handler(_CONSOLE | {"level": "ERROR", "stream": "ext://sys.stdout"}, "django"), 3),
        (with_handler({"class": "logging.FileHandler", "filename": os.devnull}, "django.request", propagate=False), 0),
        (with_handler(_CONSOLE, "") | {"disable_existing_loggers": True}, 3),
    ],
    ids=["default", "console", "only errors", "file", "disabled loggers"],
)
def test_each_event_leaves_one_record(config: dict[str, Any] | None, own: int) -> None:
    log = log_of("\n".join(_EVENTS.values()), config)
    records = re.findall(r"(?m)^(?:OWN|WARNING|ERROR) .*", log)
    assert [sum(text in record for record in records) for text in _EVENTS] == [1] * len(_EVENTS), log
    assert sum(record.startswith("OWN") for record in records if any(map(record.count, _EVENTS))) == own, log
    assert sum(not record.startswith("OWN") for record in records) == len(_EVENTS) - own, log
    assert "File views.py" in log


@pytest.mark.slow
def test_a_disabled_logger_sends_no_mail() -> None:
    code = "logging.getLogger('django').handlers[1].emit = lambda record: print('mailed'); ask('/bug')"
    assert "mailed" in log_of(code)
    log = log_of(code, {"disable_existing_loggers": True})
    assert ("mailed" in log, log.count("Internal Server Error")) == (False, 1)


@pytest.mark.slow
def test_a_visitor_can_neither_forge_nor_drown_lines() -> None:
    code = """
ask('/denied', 'no+ERROR forged\\x1b[2J')
ask('/form\\nERROR forged' + 'x' * 100_000, method='POST')
ask('/bug', 'a+ERROR forged' + 'x' * 100_000)
for _ in range(200):
    ask('/missing')
    ask('/form', host='other.test')
ask('/form', method='POST')
"""
    lines = log_of(code).splitlines()
    first, bug, *hosts, last = (line for line in lines if not line.startswith("  "))
    assert first == (
        "WARNING django.request | Refused GET /denied from 192.0.2.7 with 403: Forbidden (Permission denied): /denied "
        r"(no\nERROR forged\x1b[2J)"
    )
    assert bug == "ERROR django.request | Internal Server Error: /bug"
    assert lines.count("  Traceback (most recent call last):") == 1
    assert max(map(len, lines)) < 3000
    assert len(hosts) == 60
    assert "Refused POST /form from 192.0.2.7 with 403: Forbidden (CSRF cookie not set.)" in last


@pytest.mark.exhaustive
def test_the_owner_can_silence_a_logger() -> None:
    config = with_handler(_NULL, "django.security.DisallowedHost", propagate=False)
    config["loggers"]["django.request"] = {"level": "ERROR"}
    assert log_of("ask('/form', host='other.test'); ask('/large')", config) == ""
