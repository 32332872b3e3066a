"""The login and the admin's pages in a rehearsal (../DESIGN.md, "The pages of the rehearsal")."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.contrib.auth import get_user_model, load_backend, login
from django.http import HttpRequest, HttpResponse
from django.urls import NoReverseMatch, reverse
from django.utils.http import is_same_domain

from litefs_django.deploy.common.visit import Get, Response, Visit
from litefs_django.deploy.on_machine.trial import Page, find_flaws, is_static

CHECK = "litefs_django.E126"
_LOGIN = "/litefs/rehearsal-login"
_ADMINS = ("admin:index", "wagtailadmin_home", "dashboard:index")  # the last one is Oscar's


def login_middleware(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    """Give out a superuser's session. Only the rehearsal's settings have this, with copies and a private socket."""

    def middleware(request: HttpRequest) -> HttpResponse:
        if request.path_info != _LOGIN:
            return get_response(request)
        request.session = import_module(settings.SESSION_ENGINE).SessionStore()
        try:
            # Some backends decide only on permissions. Django's test client does the same, but its import is slow.
            backend = next(name for name in settings.AUTHENTICATION_BACKENDS if hasattr(load_backend(name), "get_user"))
            login(request, _get_or_create_superuser(), backend)
            request.session.save()
        except Exception:  # a user model may need further fields
            return HttpResponse(status=501)
        response = HttpResponse()
        response.set_cookie(settings.SESSION_COOKIE_NAME, request.session.session_key or "")
        return response

    return middleware


def _get_or_create_superuser() -> Any:
    model: Any = get_user_model()
    superusers = model._default_manager.filter(is_superuser=True).order_by("pk")
    user = next((user for user in superusers if user.is_active), None)
    if user is None:
        user = model(**{model.USERNAME_FIELD: "rehearsal@example.com"})
        for name in ("is_active", "is_staff", "is_superuser"):
            with suppress(AttributeError):  # a property
                setattr(user, name, True)
        user.set_unusable_password()
        user.save()
    return user


def has_login() -> bool:
    return apps.is_installed("django.contrib.auth") and any("Session" in name for name in settings.MIDDLEWARE)


def log_in(get: Get, domain: str) -> Get | None:
    """Return a `get` with a superuser's session; None if none can be created without knowledge of the site."""
    response = get(f"https://{domain}{_LOGIN}", {})
    if response.status != 200 or not response.cookies:
        return None
    session, _, _ = response.cookies[0].partition(";")

    def get_as_superuser(url: str, headers: Mapping[str, str]) -> Response:
        return get(url, {**headers, "Cookie": f"{session}; {headers.get('Cookie', '')}"})

    return get_as_superuser


def admin_paths() -> Iterator[str]:
    for name in _ADMINS:
        with suppress(NoReverseMatch):
            yield reverse(name)


def find_cookie_faults(domain: str) -> Iterator[str]:
    """Yield a message for each cookie of the login that browsers would refuse."""
    for name in ("SESSION_COOKIE_DOMAIN", "CSRF_COOKIE_DOMAIN"):
        scope = getattr(settings, name)
        if scope and not is_same_domain(domain, f".{scope.lstrip('.')}"):
            yield f"Nobody can log in at {domain}, because {name} is {scope!r}. Set it to None on the machines."


def find_faults(get: Get, page: Page, role: str) -> dict[str, str]:
    """Return a message for an exception in the page, or for each broken static file. `role` describes the visitor.

    Other statuses are no faults: an admin may refuse this address, or ask for a second factor.
    """
    domains = settings.LITEFS_DEPLOY["DOMAINS"]  # type: ignore[misc]
    url, response = Visit(get, domains).follow(f"https://{page.domain}{page.path}")
    if response is not None and response.status in (0, 500):
        return {f"{url} {role}": f"For {role}, {url} {response}."}
    flaws = find_flaws(get, page.release, domains, page.path or "/")
    return {asset: text for asset, text in flaws.items() if is_static(urlsplit(asset).path)}
