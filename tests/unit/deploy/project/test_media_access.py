"""Who can open an upload on the machines, and the lines that a deploy suggests for it."""

import re
from pathlib import Path

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import ContentFile
from django.db.models import FileField
from django.test import override_settings
from pytest_django import Settings

from litefs_django.deploy.local.disks import Disk
from litefs_django.deploy.local.preparing import _not_uploads
from litefs_django.deploy.node_settings import SHARED_STORAGE
from litefs_django.deploy.review import app_checks
from litefs_django.files.storage import DatabaseStorage
from tests.unit.database import django_db_setup
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout

__all__ = ["django_db_setup"]

SETTINGS = "shop/settings.py"
MEDIA = 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "/media/"'
START = """
    import io
    from django.contrib.auth.models import Group, User
    from django.core.files.storage import default_storage as storage
    from django.core.management import call_command
    from django.test import Client
    call_command("migrate", verbosity=0)
    client = Client(headers={"host": "site.test", "x-forwarded-proto": "https"}, raise_request_exception=False)
"""
GUARDED = """
    from django.conf import settings
    from django.contrib.auth.decorators import login_required
    from django.views.static import serve

    def protected(request, path, document_root):
        return serve(request, path, document_root)

    urlpatterns += [
        path("media/<path:path>", login_required(serve), {"document_root": settings.MEDIA_ROOT}),
        path("bills/<path:path>", protected, {"document_root": settings.MEDIA_ROOT / "bills"}),
        path("manual/<path:path>", serve, {"document_root": settings.BASE_DIR / "manual"}),
    ]
"""
STORAGES = """
    from django.conf import settings
    from django.core.files.storage import FileSystemStorage
    from django.db import models

    class Paper(models.Model):
        image = models.FileField(storage=FileSystemStorage(settings.MEDIA_ROOT / "shop/editor", "/media/shop/editor/"))
        bill = models.FileField(storage=FileSystemStorage(settings.MEDIA_ROOT / "shop/bills", "/guarded/"))
        scan = models.FileField(storage=FileSystemStorage(settings.BASE_DIR / "scans", "/scans/"))
"""


def configure(checkout: Checkout) -> None:
    """Write the machines' settings, without the time that a deploy takes."""
    text = """
        from shop.settings import *
        from litefs_django.deploy.node_settings import configure_machine
        LITEFS_DEPLOY = {"DOMAINS": ["site.test"], "MACHINES": {"web1": "root@127.0.0.1"}, "BALANCER": True}
        configure_machine(globals(), databases={"default": "db.sqlite3"}, uploads="directory")
    """
    checkout.add({SETTINGS: MEDIA, "litefs_settings.py": text})


def test_a_local_node_keeps_static_files_in_media_root(tmp_path: Path) -> None:
    with override_settings(STATICFILES_DIRS=[tmp_path], LITEFS_DEPLOY={"DIRECTORIES": []}):
        assert ".." in _not_uploads(tmp_path / "images")


@pytest.mark.slow
@pytest.mark.parametrize(("module", "refused"), [("django.views.static", 400), ("litefs_django.files.static", 404)])
def test_a_guarded_view(checkout: Checkout, module: str, refused: int) -> None:
    configure(checkout)
    checkout.add({"shop/urls.py": GUARDED.replace("django.views.static", module), "manual/a": ""})
    code = """
    url, _ = (storage.url(storage.save(name, io.BytesIO())) for name in ("own/a", "bills/b"))
    urls = [url, "/bills/b", "/bills/c", "/bills/../own/a", "/manual/a"]
    statuses = [client.get(each).status_code for each in urls]
    client.force_login(User.objects.create())
    print(*statuses, client.get(url).status_code)
    """
    assert checkout.printed_on_machine(START + code) == f"302 200 404 {refused} 200 200"


@pytest.mark.exhaustive
def test_the_hints_for_other_storages_change_no_url(checkout: Checkout) -> None:
    configure(checkout)
    checkout.add({"shop/models.py": STORAGES})
    code = """
    from shop.models import Paper
    for field in (Paper.image.field, Paper.bill.field, Paper.scan.field):
        field.storage.delete("a")
        print(field.storage.url(field.storage.save("a", io.BytesIO())), end=" ")
    print(*(client.get(url).status_code for url in ("/media/shop/editor/a", "/media/shop/bills/a", "/scans/a")))
    """
    urls = "/media/shop/editor/a /guarded/a /scans/a"
    assert checkout.printed_on_machine(START + code) == f"{urls} 403 403 404"
    result = checkout.deploy(*FIRST, VERBOSE)
    assert result.errors == {"E101"}
    checkout.follow(result)
    (line,) = re.findall(r'LITEFS_DEPLOY\["PUBLIC_UPLOADS"\] = .*', result.stdout)
    checkout.add({"litefs_settings.py": line})
    assert checkout.printed_on_machine(START + code) == f"{urls} 200 403 404"
    assert checkout.deploy(*FIRST, "--noinput", "--no-copy-data").has_begun
    for public, statuses in {"True": "200 403", '["shop/"]': "200 403", '["shop/bills/"]': "403 200"}.items():
        checkout.add({"litefs_settings.py": f'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = {public}'})
        assert checkout.printed_on_machine(START + code) == f"{urls} {statuses} 404"


@pytest.mark.exhaustive
def test_the_line_for_photologue(checkout: Checkout) -> None:
    configure(checkout)
    checkout.add({"photologue/__init__.py": "", SETTINGS: 'INSTALLED_APPS += ["photologue"]'})
    assert '["PUBLIC_UPLOADS"] = ["photologue/photos/cache/"]' in checkout.deploy("--dry-run").stdout


@pytest.mark.exhaustive
def test_links_in_stored_text_and_their_fix(checkout: Checkout) -> None:
    configure(checkout)
    code = r"""
    import json
    from litefs_django.deploy.on_machine.tasks import TASKS
    settings.LITEFS_DEPLOY["PUBLIC_UPLOADS"] = ["logos/"]
    many = [f"editor/2026/{number}/a.png" for number in range(11)]
    for name in ("a/ü b.png", "a/c.png", "a/private.png", "logos/a.png", "editor/2026/other.png", *many):
        storage.save(name, io.BytesIO())

    def follow(*texts):
        Group.objects.bulk_create(Group(name=text) for text in texts)
        (warning,) = TASKS["check_stored_links"]()
        exec(warning.splitlines()[-1].strip(), {"LITEFS_DEPLOY": settings.LITEFS_DEPLOY})
        assert not TASKS["check_stored_links"]()
        statuses = (client.get(f"/media/{name}").status_code for name in ("a/ü b.png", "a/private.png", many[0]))
        print(warning, *statuses)

    follow(
        '<img src="/media/a/%C3%BC%20b.png"> ![](/media/a/c.png?signature=old)',
        json.dumps('<img src="/media/a/ü b.png">'),
        "See https://site.test/media/a/c.png.",
        f"{storage.url('a/private.png')} https://other.test/media/a/private.png /static/media/a/private.png",
        "/media/logos/a.png /media/missing.png",
    )
    follow(*(f"/media/{name}" for name in many))
    """
    lines = checkout.printed_on_machine(START + code).splitlines()
    assert "4 links to uploads without a valid signature (4 in auth.Group.name)" in lines[0]
    assert lines[2].endswith('= ["logos/", "a/c.png", "a/ü b.png"] 200 403 403')
    assert "including later uploads and 1 without such a link" in lines[4]
    assert lines[5].endswith('"editor/2026/"] 200 403 200')


@pytest.mark.exhaustive
def test_public_uploads_that_need_a_login(checkout: Checkout) -> None:
    configure(checkout)
    view = """
        from django.contrib.auth.decorators import login_not_required
        from litefs_django.files.static import serve
        logo = login_not_required(lambda request, name: serve(request, f"logos/{name}"))
        urlpatterns += [path("media/logos/<path:name>", logo)]
    """
    checkout.add({SETTINGS: 'MIDDLEWARE += ["django.contrib.auth.middleware.LoginRequiredMiddleware"]'})
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = ["a/"]', "shop/urls.py": view})
    code = """
    from litefs_django.deploy.review.description import describe
    assert any("LoginRequired" in each["message"] for each in describe(".", "", "env", "")["findings"])
    listed, _ = (storage.url(storage.save(name, io.BytesIO())) for name in ("a/b", "logos/c"))
    print(*(client.get(url).status_code for url in ("/media/a/b", listed, "/media/logos/c", "/media/logos/../a/b")))
    """
    assert checkout.printed_on_machine(START + code) == "302 200 200 404"


class OwnStorage(DatabaseStorage):
    pass


@pytest.mark.django_db
@pytest.mark.parametrize("default", [SHARED_STORAGE, "django.core.files.storage.InMemoryStorage"])
@pytest.mark.parametrize("kind", [DatabaseStorage, OwnStorage])
def test_a_storage_in_the_database_beside_a_shared_directory(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, kind: type[DatabaseStorage], default: str
) -> None:
    field = FileField(name="scan", storage=kind())
    monkeypatch.setattr(app_checks, "file_fields", lambda: [field])
    settings.LITEFS_SHARES_MEDIA_ROOT = True
    settings.STORAGES = {
        "default": {"BACKEND": default},
        "disk": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
        "missing": {"BACKEND": "not_installed.Storage"},
        "own": {"BACKEND": f"{kind.__module__}.{kind.__name__}"},
    }
    (finding,) = app_checks._check_mixed_storages()
    assert finding.code == "E127"
    assert finding.message.startswith(f'{field}, STORAGES["own"]: ')
    with pytest.raises(ImproperlyConfigured, match="would move it into the shared MEDIA_ROOT"):
        kind()._save("scan.pdf", ContentFile(b"signed"))


def test_a_local_node_removes_only_its_own_uploads(tmp_path: Path) -> None:
    real = tmp_path / "real"
    disk = Disk(tmp_path / "web1", [real])
    copy = disk.copy_of(real)
    for path in (real / "linked/a", copy / "old/a", copy / "old/kept/a"):
        path.parent.mkdir(parents=True)
        path.touch()
    (copy / "linked").symlink_to(real / "linked")
    disk.empty(real / "linked", [])
    disk.empty(real, ["old/kept"])
    assert set(tmp_path.rglob("a")) == {real / "linked/a", copy / "old/kept/a"}
    assert list(copy.iterdir()) == [copy / "old"]


@pytest.mark.exhaustive
def test_the_first_deploy_copies_the_keys_of_the_local_nodes(checkout: Checkout) -> None:
    own = 'LITEFS_DEPLOY = {"PUBLIC_UPLOADS": True, "SHARED_DIRECTORIES": ["var/exports"]}'
    checkout.add({SETTINGS: f'{own}\nEXPORTS = BASE_DIR / "var" / "exports"'})
    assert checkout.deploy(*FIRST).has_begun
    code = 'print(settings.LITEFS_DEPLOY["PUBLIC_UPLOADS"], *settings.ONLINE_LITEFS["SHARED_DIRECTORIES"])'
    assert checkout.printed_on_machine(code) == "True var/exports MEDIA_ROOT"


@pytest.mark.slow
def test_a_picture_fails_for_the_owner_too(checkout: Checkout) -> None:
    configure(checkout)
    code = """
    storage.save("a.png", io.BytesIO())
    client.force_login(User.objects.create(is_superuser=True))
    headers = [{}, *({"sec-fetch-dest": each} for each in ("document", "empty", "image", "video"))]
    print(*(client.get("/media/a.png", headers=each).status_code for each in headers))
    """
    assert checkout.printed_on_machine(START + code) == "200 200 200 403 403"


@pytest.mark.slow
def test_public_uploads_have_djangos_names_and_urls(checkout: Checkout) -> None:
    configure(checkout)
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = True'})
    code = """
    for name in ("a.pdf", "a.pdf", "own/ä b.pdf"):
        url = storage.url(name := storage.save(storage.generate_filename(name), io.BytesIO()))
        print(url, client.get(url).status_code)
        storage.delete(name)
    """
    expected = "/media/a.pdf 200\n/media/a.pdf 200\n/media/own/%C3%A4_b.pdf 200"
    assert checkout.printed_on_machine(START + code) == expected
