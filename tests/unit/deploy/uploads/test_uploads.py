"""Who can read an upload of a deployed site under MEDIA_URL. tests/unit/files has the storage itself."""

import pytest

from tests.unit.deploy.checkout import FIRST, Checkout

# As sites without a web server have it, and as single-page applications do.
URLS = """
    from django.conf import settings
    from django.contrib.auth.decorators import login_not_required
    from django.http import HttpResponse
    from django.urls import include, re_path
    from django.views.static import serve
    own = [
        path("media/own/<name>", login_not_required(lambda request, name: HttpResponse(status=418))),
        path("<a>/a/<c>", lambda request, a, c: HttpResponse(status=404)),
        path("media/<path:path>", serve, {"document_root": settings.MEDIA_ROOT}),
        re_path("", lambda request: HttpResponse(status=202)),
    ]
    urlpatterns += [path("", include(own))]
"""
VISIT = """
    import io
    from django.core.files.storage import default_storage as storage
    from django.core.management import call_command
    from django.test import Client
    call_command("migrate", verbosity=0)
    first, second, own = (storage.url(storage.save(name, io.BytesIO())) for name in ("a/ü b", "a/c", "own/d"))
    urls = [first, f"{first}?v=2", first.partition("?")[0], second.replace("/c", "/%C3%BC%20b"), own]
    print(*(Client(headers={"host": "site.test"}).get(url, secure=True).status_code for url in urls))
"""
PLACE = """
    import io, os
    from django.core.files.storage import storages
    from django.test import Client
    storage = storages["default"]
    url = storage.url(storage.save("a", io.BytesIO()))
    status = Client(headers={"host": "site.test"}).get(url, secure=True).status_code
    print(type(storage).__name__, os.path.relpath(storage.location), url.partition("?")[0], status)
"""
# Django orders the migrations of independent apps by name.
FIRST_MIGRATION = """
    import io
    from django.core.files.storage import default_storage as storage
    from django.db import migrations
    class Migration(migrations.Migration):
        operations = [migrations.RunPython(lambda apps, editor: storage.save("a/logo", io.BytesIO()))]
"""
ARCHIVE = {
    "shop/settings.py": 'INSTALLED_APPS += ["archive"]',
    "archive/__init__.py": "",
    "archive/migrations/__init__.py": "",
    "archive/migrations/0001_initial.py": FIRST_MIGRATION,
}
OWN_DATABASE = """
    INSTALLED_APPS += ["litefs_django.files"]
    DATABASES = {it: {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": it} for it in ("default", "files")}
    DATABASE_ROUTERS = ["litefs_django.files.router.FilesRouter"]
    LITEFS = {"ENABLED": False}
    STORAGES = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
    STORAGES["staticfiles"] = {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"}
"""


@pytest.mark.exhaustive
def test_a_first_migration_stores_a_file_in_a_second_database(checkout: Checkout) -> None:
    checkout.add(ARCHIVE)
    checkout.add({"shop/settings.py": OWN_DATABASE})
    assert checkout.manage("litefs_migrate").stdout.count("archive.0001_initial... OK") == 2


@pytest.mark.slow
def test_only_a_url_that_the_site_has_shown(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "/media/"', "shop/urls.py": URLS})
    checkout.add({"shop/settings.py": 'MIDDLEWARE += ["django.contrib.auth.middleware.LoginRequiredMiddleware"]'})
    checkout.add(ARCHIVE)
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert "W110" not in result.warnings
    assert checkout.printed_on_machine(VISIT) == "200 200 302 302 418"


@pytest.mark.slow
@pytest.mark.parametrize(("files", "directory"), [({}, "media"), ({"media/tools.py": ""}, "litefs_media")])
def test_a_site_without_media_root_gets_the_directory(
    checkout: Checkout, files: dict[str, str], directory: str
) -> None:
    checkout.add(files)
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert checkout.printed_on_machine(PLACE) == f"SharedStorage {directory} /media/a 200"
