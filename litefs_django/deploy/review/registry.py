"""Registers the checks of a site with Django. litefs_deploy, litefs_local and `litefs_check --site` run the same.

Django calls a check without arguments. So a group holds its subject while it runs, and its checks are silent otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from django.core import checks

if TYPE_CHECKING:  # the task `describe` would pay for these imports
    from litefs_django.conf.settings import AlertsConfig
    from litefs_django.deploy.common.configuration import DeploySettings
    from litefs_django.deploy.project.loading import LoadedSettings
    from litefs_django.deploy.project.project import Project
    from litefs_django.deploy.review.debug_mode import DebugEffects
    from litefs_django.deploy.review.findings import Description, Finding


@dataclass(frozen=True, kw_only=True)
class LoadedSite:
    """The subject of the checks that run in the copy of the release, where Django has the machines' settings."""

    copy: Path
    deploy: DeploySettings
    file: str  # the name of the deployment's settings file
    alerts: AlertsConfig | None = None
    has_one_node: bool = False
    has_several_processes: bool = True


@dataclass(frozen=True, kw_only=True)
class CopiedRelease:
    """The subject of the checks that run in the checkout, and compare it with the copy of the release."""

    project: Project
    copy: Path
    shipped: LoadedSettings  # loaded in the copy
    base: str  # the name of the site's own settings module
    environment: Mapping[str, str]
    debug: DebugEffects
    description: Description | None  # None if the site does not load


class CheckGroup[T]:
    """The system checks with one tag. Each takes a subject of the type T, and yields findings."""

    def __init__(self, tag: str) -> None:
        self._tag = tag
        self._subject: ContextVar[T | None] = ContextVar(tag, default=None)

    def register(self, function: Callable[[T], Iterable[Finding]]) -> Callable[[T], Iterable[Finding]]:
        def check(app_configs: object = None, **kwargs: Any) -> list[checks.CheckMessage]:
            subject = self._subject.get()
            return [] if subject is None else list(function(subject))

        checks.register(check, self._tag, deploy=True)
        return function

    def run(self, subject: T) -> list[Finding]:
        token = self._subject.set(subject)
        try:
            return cast("list[Finding]", checks.run_checks(tags=[self._tag], include_deployment_checks=True))
        finally:
            self._subject.reset(token)


site_checks = CheckGroup[LoadedSite]("litefs_site")
release_checks = CheckGroup[CopiedRelease]("litefs_release")
