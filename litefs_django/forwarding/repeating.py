"""Sends a request again after a primary has not answered, without saving it twice.

Each forwarded request has an id, which the primary stores in the same transaction as the request's changes
(db/backends/sqlite3/writing/request_ids.py). If no answer comes, the sender sends the request to the next primary:

1. If that node finds the id, the request is saved. The visitor gets the page "Saved".
2. Otherwise, it runs the view. If the first run commits after all, one of the two fails on the other's id.

A view runs for at most one such repeat, and for none if it may have killed or hung its worker. Any further delivery is
only a *question*: it takes step 1, and otherwise ends with "may or may not have been saved".
"""

from __future__ import annotations

import time
from functools import partial
from http.client import HTTPException
from typing import Any

from django.db import OperationalError, connections
from django.http import HttpRequest
from django.http.response import HttpResponseBase

from litefs_django import node
from litefs_django._litefs.config.settings import LiteFSSettings, Node
from litefs_django._litefs.peers.applications import https_identity
from litefs_django._litefs.peers.peers import peers_from_settings
from litefs_django.db.backends.sqlite3.writing import request_ids
from litefs_django.db.current_request import RequestState, StopReason
from litefs_django.forwarding import error_pages, log
from litefs_django.forwarding.blocking_steps import RunInThread, Sleep, Steps
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.signing import Delivery, DeliveryKind
from litefs_django.forwarding.slow_responses import is_server_answering

# Seconds for the other processes of a killed node to end.
_DYING_TIME = 0.05
# Seconds for its LiteFS or its server to answer.
_ANSWER_TIMEOUT = 1.0
# Seconds before a node of format 7 is offered an id again. It may have been upgraded.
_OLD_FORMAT_TIME = 10.0

# By name, the time.monotonic() until which a node gets requests without an id.
_old_formats: dict[str, float] = {}


class Repeats:
    """The sender's record of one request, from which `next_delivery` chooses how to send it."""

    def __init__(self, settings: LiteFSSettings) -> None:
        # True once a primary may have run the request. From then on, the id stays the same.
        self.is_unanswered = False
        self._settings = settings
        # The id of the last delivery, or "" if it had none.
        self._id = ""
        # False once the one repeat is used up, or the request may have killed a server. Only questions follow.
        self._may_run_again = True
        # The node that has not answered, until it is seen to be unavailable.
        self._silent_node: str | None = None

    @property
    def has_id(self) -> bool:
        """True if the request was sent with an id. Otherwise, its outcome cannot be checked."""
        return bool(self._id)

    def next_delivery(self, primary: str) -> Delivery | None:
        """Return how the request goes to this node; None if it needs no id, or the node cannot store one."""
        if self.is_unanswered:
            # A primary that has stayed available may still run the view, or has lost only a worker.
            may_run = self._may_run_again and primary != self._silent_node
            return Delivery(self._id, DeliveryKind.REPEAT if may_run else DeliveryKind.QUESTION)
        is_this_node = primary == self._settings.cluster.this_name
        has_old_format = time.monotonic() < _old_formats.get(primary, 0)
        if is_this_node or has_old_format:
            self._id = ""
            return None
        self._id = request_ids.new_id()
        return Delivery(self._id, DeliveryKind.FIRST)

    def record_old_format(self, primary: str) -> None:
        _old_formats[primary] = time.monotonic() + _OLD_FORMAT_TIME

    def record_unavailable(self) -> None:
        """Record a moment without a primary that accepts the request."""
        self._silent_node = None

    def record_open_outcome(self, delivery: Delivery | None) -> None:
        """Record that the view has ended, but its node cannot tell if it is saved."""
        self.is_unanswered = True
        if delivery is not None and delivery.kind is DeliveryKind.REPEAT:
            self._may_run_again = False

    def record_silence(self, primary: Node, delivery: Delivery | None, *, has_timed_out: bool) -> Steps[None]:
        """Record that the connection has ended without an answer."""
        self.record_open_outcome(delivery)
        if delivery is None or delivery.kind is not DeliveryKind.FIRST:
            return
        self._silent_node = primary.name
        # If only the server has ended or hangs, this request may be the cause. Its supervisor then hands the role over,
        # and the request would go on to kill the next server.
        if has_timed_out or node.has_successor(primary.name):
            is_suspect = yield RunInThread(partial(self._is_only_server_silent, primary))
        else:
            # The connection has broken. The server may answer again, with a new worker.
            yield Sleep(_DYING_TIME)
            is_suspect = yield RunInThread(partial(self._is_litefs_running, primary.name))
        if is_suspect:
            self._may_run_again = False

    def _is_only_server_silent(self, primary: Node) -> bool:
        assert primary.url is not None
        if not self._is_litefs_running(primary.name):
            return False
        try:
            return not is_server_answering(primary.url, https_identity(self._settings), _ANSWER_TIMEOUT)
        except (OSError, HTTPException):
            return True

    def _is_litefs_running(self, name: str) -> bool:
        peers = peers_from_settings(self._settings)
        return name in peers.urls and peers.find_info(name, _ANSWER_TIMEOUT) is not None


def find_earlier_run(request: HttpRequest, delivery: Delivery, state: RequestState) -> HttpResponseBase | None:
    """Return the page "Saved" if an earlier run has saved the request; None if the view can run.

    Raise Abort if it must not run, and ForwardRequest if this node is not the primary.
    """
    databases: list[Any] = [entry for entry in connections.all() if getattr(entry, "is_on_litefs", False)]
    markers = [marker for database in databases for marker in request_ids.find_markers(database, delivery.id)]
    if not all(database.connection.is_writable for database in databases):
        raise state.stop(OperationalError("Only the primary can check whether the request is saved."), StopReason.NODE)
    if any(marker.is_saved for marker in markers):
        logger.warning("%s was saved by a primary that did not respond.", describe(request))
        response = error_pages.SAVED.response(request)
        log.log_response_or_print(request, response)
        return response

    # An earlier run has committed something, but perhaps none of the visitor's changes.
    has_committed = any(marker.key == delivery.id for marker in markers)
    # Commits to other databases leave no marker.
    may_have_committed = len(databases) < len(connections.all()) or request_ids.is_expired(delivery.id)
    if has_committed or may_have_committed or delivery.kind is DeliveryKind.QUESTION:
        raise Abort(error_pages.UNKNOWN)
    # The remaining markers are those of receivers of request_started, which this run skips. After the id, their keys
    # have the side effects so far (`receivers.run_postponed`).
    for marker in markers:
        state.side_effects.merge(marker.key.removeprefix(delivery.id))
    state.side_effects.begin_attempt()
    logger.warning("%s is sent again, because the primary failed before saving it.", describe(request))
    return None
