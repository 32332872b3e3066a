"""The review of a release finds a Debug Toolbar that every visitor would see."""

from unittest.mock import Mock

import pytest
from django.http import HttpRequest
from django.test import override_settings

from litefs_django.deploy.review.app_checks import check_debugging_tools

MIDDLEWARE = ["debug_toolbar.middleware.DebugToolbarMiddleware"]

urlpatterns: list[object] = []


def always(request: HttpRequest) -> bool:
    return True


async def always_async(request: HttpRequest) -> bool:
    return True


async def never_async(request: HttpRequest) -> bool:
    return False


def find(callback: object, middleware: list[str]) -> list[str]:
    config = {"SHOW_TOOLBAR_CALLBACK": callback}
    with override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=middleware, DEBUG_TOOLBAR_CONFIG=config):
        site = Mock(deploy=Mock(domains=["example.com"]))
        return [finding.message for finding in check_debugging_tools(site)]


@pytest.mark.parametrize("callback", [always, always_async, f"{__name__}.always", lambda request: "1"])
def test_a_toolbar_for_everybody(callback: object) -> None:
    (message,) = find(callback, MIDDLEWARE)

    assert message.startswith("The Debug Toolbar would show")
    assert find(callback, middleware=[]) == []


@pytest.mark.parametrize(
    "callback",
    [never_async, lambda request: request.user.is_staff, lambda request: request.META["REMOTE_ADDR"] == "127.0.0.1"],
)
def test_a_restricted_toolbar(callback: object) -> None:
    assert find(callback, MIDDLEWARE) == []
