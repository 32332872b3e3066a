"""Django's requests, files and settings."""

import io
import traceback
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from asgiref.sync import async_to_sync
from django import conf
from django.apps import AppConfig
from django.apps.registry import Apps
from django.contrib.sessions.middleware import SessionMiddleware
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage, Storage
from django.core.handlers import base, exception
from django.core.handlers.asgi import ASGIRequest
from django.core.signals import got_request_exception, request_finished, request_started
from django.db import models, transaction
from django.db.models.fields.files import FieldFile, FileDescriptor, ImageFieldFile
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client, RequestFactory, override_settings, utils
from django.urls import ResolverMatch, URLResolver
from django.urls.resolvers import RegexPattern
from django.utils._os import safe_join
from django.utils.log import log_response


def view(request: HttpRequest) -> HttpResponse:
    return HttpResponse("page")


@override_settings(MIDDLEWARE=["django.middleware.http.ConditionalGetMiddleware"])
def test_the_handler_wraps_each_layer_and_asks_for_the_view() -> None:
    handler = base.BaseHandler()
    with patch.object(base, "convert_exception_to_response", side_effect=lambda layer: layer) as convert:
        handler.load_middleware()
    assert convert.call_count == 2
    with patch.object(base.BaseHandler, "resolve_request", return_value=ResolverMatch(view, (), {})):
        assert handler.get_response(RequestFactory().get("/unknown")).status_code == 200


def test_each_client_asks_the_handler() -> None:
    with patch.object(base.BaseHandler, "get_response", return_value=HttpResponse(status=202)):
        assert Client().get("/").status_code == 202
    with patch.object(base.BaseHandler, "get_response_async", return_value=HttpResponse(status=202)):
        assert async_to_sync(AsyncClient().get)("/").status_code == 202


@override_settings(STATIC_URL="/static/")
def test_the_development_server_tells_which_paths_it_serves() -> None:
    handler = StaticFilesHandler(Mock())
    assert [handler._should_handle(path) for path in ("/static/a", "/media/a")] == [True, False]


def test_the_function_that_reports_errors() -> None:
    failing = exception.convert_exception_to_response(Mock(side_effect=ValueError))
    with patch.object(got_request_exception, "send", side_effect=KeyError), pytest.raises(KeyError) as caught:
        failing(HttpRequest())
    assert "response_for_exception" in [call.name for call in traceback.extract_tb(caught.tb)]


@pytest.mark.parametrize("is_asgi", [False, True])
def test_a_body_can_be_read_again(is_asgi: bool) -> None:
    request: Any = RequestFactory().post("/", b"old", content_type="text/plain")
    if is_asgi:
        request = ASGIRequest({"method": "POST", "path": "/"}, io.BytesIO(b"old"))
    assert not request._read_started
    assert request.read() == b"old"
    assert request._read_started
    assert not hasattr(request, "_body")
    request._stream = io.BytesIO(b"new")
    request._read_started = False
    assert request.body == request._body == b"new"


def test_a_response_calls_its_closers() -> None:
    response: Any = HttpResponse()
    file = io.BytesIO()
    response._resource_closers.append(file.close)
    with patch.object(request_finished, "send"):
        response.close()
    assert file.closed


@pytest.mark.parametrize("signal", [request_started, request_finished])
def test_a_signal_asks_itself_for_its_receivers(signal: Any) -> None:
    receiver, areceiver = Mock(), AsyncMock()
    with patch.object(signal, "_live_receivers", return_value=([receiver], [areceiver])):
        signal.send(None)
    assert (receiver.call_count, areceiver.await_count) == (1, 1)


@pytest.mark.parametrize("is_marked", [False, True])
def test_a_marked_response_is_not_logged(is_marked: bool) -> None:
    response: Any = HttpResponse(status=503)
    response._has_been_logged = is_marked
    logger = Mock()
    log_response("failed", response=response, request=HttpRequest(), logger=logger)
    assert logger.error.called != is_marked


@pytest.mark.parametrize("allowed", [False, True])
def test_a_storage_records_whether_it_overwrites(allowed: bool) -> None:
    assert vars(FileSystemStorage(allow_overwrite=allowed))["_allow_overwrite"] is allowed


@override_settings(SESSION_SAVE_EVERY_REQUEST=True)
def test_only_save_writes_a_session() -> None:
    """A query would fail this test."""
    middleware = SessionMiddleware(view)
    request = HttpRequest()
    middleware.process_request(request)
    request.session["a"] = 1
    with patch.object(request.session, "save") as save:
        middleware.process_response(request, HttpResponse())
    save.assert_called_once()


def test_the_attributes_of_a_view() -> None:
    marked = transaction.non_atomic_requests("other")(lambda request: None)
    assert vars(marked)["_non_atomic_requests"] == {"other"}
    assert ResolverMatch(view, (), {})._func_path == f"{__name__}.view"


def test_a_resolver_stores_its_loaded_patterns() -> None:
    resolver = URLResolver(RegexPattern("^/"), "tests.unit.urls")
    assert "url_patterns" not in vars(resolver)
    assert resolver.url_patterns is vars(resolver)["url_patterns"]


def test_an_assigned_file_is_not_committed() -> None:
    field = models.FileField(storage=FileSystemStorage(base_url="/media/"))
    field.set_attributes_from_name("file")
    descriptor: Any = FileDescriptor(field)
    assert not descriptor.__get__(SimpleNamespace(file=ContentFile(b"", "a")))._committed
    stored = descriptor.__get__(SimpleNamespace(file="a"))
    assert stored._committed
    assert vars(FieldFile)["url"].fget(stored) == "/media/a"
    assert ImageFieldFile.url is FieldFile.url


def test_a_storage_can_be_moved_and_observed(tmp_path: Path) -> None:
    read = Mock(side_effect=object.__getattribute__)
    with (
        patch.object(vars(FileSystemStorage)["location"], "func", lambda storage: str(tmp_path)),
        patch.object(Storage, "__getattribute__", lambda storage, name: read(storage, name)),
    ):
        storage = FileSystemStorage(tmp_path / "other")
        storage.open(storage.save("a", ContentFile(b"text"))).close()
    assert {"_open", "_save"} <= {call.args[1] for call in read.call_args_list}
    assert (tmp_path / "a").read_text() == "text"


def test_safe_join() -> None:
    assert safe_join("/a", "b") == "/a/b"
    with pytest.raises(SuspiciousFileOperation):
        safe_join("/a", "../ab")


def test_the_registry_starts_the_created_app() -> None:
    app = AppConfig.create("json")
    with patch.object(AppConfig, "create", return_value=app), patch.object(app, "ready") as ready:
        Apps(["json"])
    ready.assert_called_once_with()


def test_the_registry_sets_its_event_after_the_last_ready() -> None:
    app = AppConfig.create("json")
    steps = []

    def replace_event() -> None:
        app.apps.ready_event = Mock(set=lambda: steps.append("set"))
        steps.append("ready")

    with patch.object(app, "ready", replace_event):
        Apps([app])
    assert steps == ["ready", "set"]


def test_the_settings_of_a_test() -> None:
    assert vars(conf.settings)["_wrapped"].ROOT_URLCONF == conf.settings.ROOT_URLCONF
    state = vars(utils)["_TestState"]
    assert hasattr(state, "saved_data")
    utils.teardown_test_environment()
    try:
        assert not hasattr(state, "saved_data")
    finally:
        utils.setup_test_environment(debug=False)
