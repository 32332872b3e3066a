"""The page "LiteFS cluster" in Django's admin."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils import timezone
from django.utils.decorators import method_decorator

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.health.rules import join_by_cause
from litefs_django.models import Node
from litefs_django.supervisor.primary_change import HOW_TO_CHANGE_FIXED_PRIMARY
from litefs_django.system.errors import SupervisorError

if TYPE_CHECKING:
    from litefs_django.health.status.cluster_results import ClusterStatus
    from litefs_django.health.status.results import NodeStatus

    ModelAdmin = admin.ModelAdmin[Node]
else:
    ModelAdmin = admin.ModelAdmin

# Seconds to wait for a node that lags. The request occupies a server thread for this time.
_CATCH_UP_TIMEOUT = 5.0
_MAX_EVENTS = 30


@admin.register(Node)
class ClusterAdmin(ModelAdmin):
    """Shows the cluster instead of a list of objects, and makes another node the primary."""

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view
        return [
            path("", view(self.changelist_view), name="litefs_django_node_changelist"),
            path("<str:name>/promote/", view(self.promote_view), name="litefs_django_node_promote"),
        ]

    def has_change_permission(self, request: HttpRequest, obj: Node | None = None) -> bool:
        return False

    has_add_permission = has_delete_permission = has_change_permission

    def has_promote_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request) and request.user.has_perm("litefs_django.promote_node")

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        """Show the cluster. Only `?status` asks the nodes, which can take seconds: cluster.js requests it."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        status = node.cluster_status() if "status" in request.GET else None
        context = {
            "title": "LiteFS cluster",
            "is_enabled": site_conf.is_enabled(),
            "is_own_litefs": site_conf.is_enabled() and is_own_litefs(site_conf.get_settings()),
            "status": status,
            "problems": join_by_cause(status.problems) if status else [],
            "nodes": _rows(status, can_promote=self.has_promote_permission(request)) if status else [],
            "events": status.events[-_MAX_EVENTS:][::-1] if status else (),
            **(extra_context or {}),
        }
        return self._respond(request, "litefs_django/cluster.html", context)

    # The log entry must be committed before the node becomes a replica.
    @method_decorator(transaction.non_atomic_requests)
    def promote_view(self, request: HttpRequest, name: str) -> HttpResponse:
        """Ask for confirmation, then make the node the primary.

        Afterwards this node is a replica, so Django must not save a message or the session.
        """
        if not self.has_promote_permission(request):
            raise PermissionDenied
        problem = _promotion_problem(name)
        if request.method == "POST" and not problem:
            self.log_change(request, Node(name=name), "Requested that this node become the primary.")
            try:
                node.promote(name, catch_up=_CATCH_UP_TIMEOUT)
            except SupervisorError as error:
                problem = str(error)
            else:
                # With SESSION_SAVE_EVERY_REQUEST, Django would save the session.
                request.session.save = lambda *args, **kwargs: None  # type: ignore[method-assign]
                return HttpResponseRedirect(
                    reverse("admin:litefs_django_node_changelist", current_app=self.admin_site.name)
                )
        context = {"title": f"Make {name} the primary", "problem": problem}
        return self._respond(request, "litefs_django/promote.html", context)

    def _respond(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        request.current_app = self.admin_site.name
        return TemplateResponse(request, template, {**self.admin_site.each_context(request), **context})


def _rows(status: ClusterStatus, *, can_promote: bool) -> list[dict[str, Any]]:
    """Return a row of the template's table for each node."""
    problems = {problem.node for problem in status.problems}
    now = timezone.now()
    return [
        {
            "status": member,
            "is_this": member.name == status.this,
            "is_healthy": member.name not in problems,
            "start_time": None if member.uptime is None else now - timedelta(seconds=member.uptime),
            "milliseconds": None if member.distance is None else member.distance * 1000,
            "can_promote": can_promote and _may_become_primary(member),
        }
        for member in status.nodes
    ]


def _may_become_primary(member: NodeStatus) -> bool:
    return member.role not in ("primary", "witness") and member.is_candidate is not False


def _promotion_problem(name: str) -> str:
    """Return the reason if the node clearly cannot become the primary, otherwise "". Asks no other node."""
    if not site_conf.is_enabled():
        return "LiteFS is disabled."
    settings = site_conf.get_settings()
    if is_own_litefs(settings):
        return "Your own LiteFS chooses the primary, with the lease in its litefs.yml."
    if settings.cluster.get(name) is None:
        names = ", ".join(sorted(member.name for member in settings.cluster.nodes))
        return f'{name!r} is not one of LITEFS["NODES"]: {names}.'
    if settings.has_fixed_primary:
        return HOW_TO_CHANGE_FIXED_PRIMARY.format(primary=settings.cluster.primary, name=name)
    if node.primary() is None:
        return "There is no primary now. litefs_status shows the reason."
    return ""
