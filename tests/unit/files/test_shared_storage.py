"""Views that change files through the default storage of a deployed site."""

from pathlib import Path

import pytest
from django.contrib.auth.models import Group
from django.core.files.base import ContentFile
from django.http import HttpRequest, HttpResponse
from django.test import Client, override_settings
from django.urls import path

from litefs_django.files.shared_storage import SharedStorage
from litefs_django.testing import as_replica

pytestmark = [pytest.mark.django_db, pytest.mark.urls(__name__)]


def toggle(request: HttpRequest) -> HttpResponse:
    """Like a thumbnail package, record each change of a file in a row."""
    storage = SharedStorage(location=request.GET["directory"])
    if storage.exists("a"):
        storage.delete("a")
        Group.objects.create(name="deleted")
    else:
        storage.save("a", ContentFile(b""))
        Group.objects.create(name="saved")
    return HttpResponse()


urlpatterns = [path("toggle/", toggle)]


@pytest.mark.parametrize("exists", [False, True])
def test_a_view_on_a_replica_changes_a_file_once(client: Client, tmp_path: Path, exists: bool) -> None:
    if exists:
        (tmp_path / "a").touch()
    with override_settings(LITEFS={"ENABLED": False}), as_replica():
        client.get("/toggle/", {"directory": str(tmp_path)})
    assert (tmp_path / "a").exists() != exists
    assert [group.name for group in Group.objects.all()] == ["deleted" if exists else "saved"]
