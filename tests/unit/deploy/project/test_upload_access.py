"""The first deploy asks who may read the uploads."""

import io
from typing import Any

import pytest
from django.contrib.auth.decorators import login_required
from django.core.management.base import OutputWrapper
from django.urls import path
from django.views.static import serve

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.project import upload_access
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout

pytestmark = pytest.mark.urls(__name__)

urlpatterns = [path("open/<path:path>", serve), path("guarded/<path:path>", login_required(serve))]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def ask(monkeypatch: pytest.MonkeyPatch, stdin: io.StringIO, *, is_interactive: bool = True) -> bool:
    monkeypatch.setattr("sys.stdin", stdin)
    output = OutputWrapper(io.StringIO())
    return upload_access.ask(Console(output, output, is_interactive=is_interactive, verbosity=1), "litefs_settings.py")


@pytest.mark.parametrize(("url", "is_public"), [("/open/", True), ("/guarded/", False), ("/other/", False)])
def test_the_suggestion(settings: Any, url: str, is_public: bool) -> None:
    settings.MEDIA_URL = url
    assert upload_access.suggests_everyone() is is_public


def test_wagtails_documents_are_not_suggested_for_everyone(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.MEDIA_URL = "/open/"
    monkeypatch.setattr("django.apps.apps.is_installed", lambda name: name == "wagtail.documents")
    assert not upload_access.suggests_everyone()


def test_only_a_typed_word_publishes_the_uploads(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.MEDIA_URL = "/open/"
    assert ask(monkeypatch, Terminal("\ny\nEveryone\n"))
    assert not ask(monkeypatch, Terminal("\ny\nsigned\n"))
    assert not ask(monkeypatch, io.StringIO("everyone\n"))
    assert not ask(monkeypatch, Terminal("everyone\n"), is_interactive=False)
    with pytest.raises(DeployError, match="Canceled"):
        ask(monkeypatch, Terminal(""))


@pytest.mark.slow
def test_a_dry_run_assumes_the_suggestion_and_a_script_does_not(checkout: Checkout) -> None:
    urls = "from django.conf.urls.static import static\nurlpatterns += static('media/', document_root='media')"
    checkout.add({"shop/settings.py": 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "media/"', "shop/urls.py": urls})
    result = checkout.deploy(*FIRST, "--dry-run", VERBOSE)
    assert "The dry run assumes that everyone" in result.stdout
    assert '"PUBLIC_UPLOADS": True' in result.file("litefs_settings.py")
    assert "The deploy is not interactive" in checkout.deploy(*FIRST).stdout
    assert '"PUBLIC_UPLOADS": []' in (checkout.path / "litefs_settings.py").read_text()
