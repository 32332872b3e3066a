"""The decorators that register a check, and the conditions under which checks run."""

import sys
from collections.abc import Callable, Iterable
from functools import update_wrapper, wraps
from typing import Any

from django.core.checks import CheckMessage, Error, register

from litefs_django.conf import site_conf
from litefs_django.conf.directories import real_mount_path
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.system.errors import SettingProblem, SettingsError
from litefs_django.system.mount_table import is_mounted

TAG = "litefs"


def check[T](
    subject: str, given: Callable[[], T | None], *, deploy: bool = False, linux_only: bool = False
) -> Callable[[Callable[[T], Iterable[CheckMessage]]], Callable[..., list[CheckMessage]]]:
    """Register a function that gets the result of `given` and yields messages. It is skipped if that result is false.

    `litefs_check` reports the messages under `subject`. The function's name then refers to the registered check, which
    needs no arguments, calls `given` itself, and returns a list.
    """

    def decorate(function: Callable[[T], Iterable[CheckMessage]]) -> Callable[..., list[CheckMessage]]:
        @register(TAG, f"litefs_{subject}", deploy=deploy)
        def run(app_configs: object = None, **kwargs: Any) -> list[CheckMessage]:
            found = given()
            if not found or (linux_only and sys.platform != "linux"):
                return []
            return list(function(found))

        # Only now: `register` requires **kwargs, and would see the signature of the wrapped function.
        return update_wrapper(run, function)

    return decorate


def also_check[Warnings: Callable[[], Iterable[CheckMessage]]](
    subject: str, given: Callable[[], object], *, deploy: bool = False
) -> Callable[[Warnings], Warnings]:
    """Like `check`, but leave the function unchanged: a deploy and `litefs_check --site` call it without LiteFS."""

    def decorate(function: Warnings) -> Warnings:
        @wraps(function)
        def without_argument(found: object) -> Iterable[CheckMessage]:
            return function()

        check(subject, given, deploy=deploy)(without_argument)
        return function

    return decorate


def as_error(problem: SettingProblem) -> Error:
    return Error(f"{problem.setting}: {problem.message}", hint=problem.hint, id=f"litefs_django.{problem.code}")


def valid_settings() -> LiteFSSettings | None:
    """Return the settings; None if LiteFS is disabled or LITEFS has mistakes, which check_settings reports."""
    if not site_conf.is_enabled():
        return None
    try:
        return site_conf.read()
    except SettingsError:
        return None


def supervised_settings() -> LiteFSSettings | None:
    """Return valid_settings(), but None if the site runs LiteFS itself."""
    configured = valid_settings()
    return None if configured is None or is_own_litefs(configured) else configured


def own_litefs_settings() -> LiteFSSettings | None:
    """Return valid_settings(), but only if the site runs LiteFS itself."""
    configured = valid_settings()
    return configured if configured is not None and is_own_litefs(configured) else None


def data_node_settings() -> LiteFSSettings | None:
    """Return supervised_settings(), but None on a witness, which runs no LiteFS."""
    configured = supervised_settings()
    return None if configured is None or configured.cluster.this_node.is_witness else configured


def cluster_settings() -> LiteFSSettings | None:
    """Return valid_settings(), but None if only one node stores the databases. A site's own LiteFS may have more."""
    configured = valid_settings()
    if configured is None or not (len(configured.cluster.data_nodes) > 1 or is_own_litefs(configured)):
        return None
    return configured


def is_litefs_mounted(settings: LiteFSSettings) -> bool:
    """Return True if the kernel lists a LiteFS mount at MOUNT_PATH, even if LiteFS hangs or has died. Linux only."""
    return is_mounted(real_mount_path(settings.mount_path))
