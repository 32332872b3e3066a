"""Sites that expect their uploads on the disk, and links to uploads that visitors cannot open."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from django.test import override_settings

from litefs_django.deploy.local.disks import Disk
from litefs_django.deploy.local.preparing import _not_uploads
from litefs_django.deploy.review.media_root_calls import find_calls
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.files.deployed_site import deployed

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
VIEWS = """
    import os
    from django.http import FileResponse, HttpResponse
    from django.views import View, static
    from shop.settings import MEDIA_ROOT as TOP

    def index(request):
        if not os.path.exists(TOP / "new"):
            os.makedirs(TOP / "new")
        if not os.listdir(TOP):
            os.rmdir(TOP)
        (TOP / "kept/a.txt").exists()
        return HttpResponse((TOP / "logo.png").exists())  # found

    def calls(request, name):
        return static.serve(request, name, TOP)  # found

    class Opens(View):
        def get(self, request, pk):
            return FileResponse(open(f"media/{pk}", "rb"))  # found

    def sends(request, name):
        return HttpResponse(headers={"X-Accel-Redirect": name})  # found

    def lists(request):
        return HttpResponse(list(TOP.glob("*")))  # found

    def writes(request):
        open(TOP / "new/a", "w").close()  # found

    def task(image):
        image.save(TOP / "kept" / "a.png")
        image.save(TOP / "a.png")  # found
"""
URLS = """
    from django.contrib.auth.decorators import login_required
    from shop import views
    urlpatterns += [path("", views.index), path("media/<path:name>", login_required(views.calls))]
    urlpatterns += [path("opens/<int:pk>/", views.Opens.as_view()), path("sends/<name>", views.sends)]
    urlpatterns += [path("lists", views.lists), path("writes", views.writes)]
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


def configure(checkout: Checkout) -> None:
    """Write the machines' settings, without the time that a deploy takes."""
    text = """
        from shop.settings import *
        from litefs_django.deploy.node_settings import configure_machine
        LITEFS_DEPLOY = {"DOMAINS": ["site.test"], "MACHINES": {"web1": "root@127.0.0.1"}, "BALANCER": True}
        configure_machine(globals(), databases={"default": "db.sqlite3"})
    """
    checkout.add({SETTINGS: MEDIA, "litefs_settings.py": text})


def add_views(checkout: Checkout) -> None:
    configure(checkout)
    checkout.add({"shop/views.py": VIEWS, "shop/urls.py": URLS, SETTINGS: "SILENCED_SYSTEM_CHECKS = []"})
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["DIRECTORIES"] = ["media/kept"]'})


def test_the_visit_finds_what_views_do(checkout: Checkout) -> None:
    add_views(checkout)
    (warning,) = re.findall(r"W119\) (.*)", checkout.deploy("--dry-run").stdout)
    marked = {f"shop/views.py:{number}" for number, line in enumerate(VIEWS.split("\n"), 1) if "# found" in line}
    assert set(re.findall(r"\S+\.py:\d+", warning)) == marked


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("def post(): open(settings.MEDIA_ROOT + '/a', 'w').write('')", 1),
        ("TOP: Path = Path(conf.MEDIA_ROOT)\nasync def task(): (TOP / name).write_text('')", 1),
        ("def task(): table.to_csv(place())\ndef place(): return f'{MEDIA_ROOT}/a'", 1),
        ("class A:\n top = MEDIA_ROOT\n def post(self): os.remove(os.path.join(self.top, name))", 1),
        ("def a(): path = MEDIA_ROOT\ndef b(path): open(path)", 0),
        ("path = MEDIA_ROOT; os.makedirs(path); open(file.path)", 0),
        ("default_storage.open(MEDIA_ROOT / name); serve(request, name, MEDIA_ROOT)", 0),
        ("files = FileSystemStorage(MEDIA_ROOT); files.save(name, content)", 0),
        ("print open(MEDIA_ROOT)", 0),
    ],
)
def test_code_that_the_visit_does_not_run(tmp_path: Path, code: str, count: int) -> None:
    (tmp_path / "tasks.py").write_text(code)
    with deployed(tmp_path):
        assert len(find_calls(tmp_path)) == count


def test_a_local_node_keeps_static_files_in_media_root(tmp_path: Path) -> None:
    with override_settings(STATICFILES_DIRS=[tmp_path]):
        assert ".." in _not_uploads(tmp_path / "images")


def test_a_machine_records_each_line_once_and_fails_no_request(checkout: Checkout) -> None:
    add_views(checkout)
    record = checkout.machine / "uses"
    code = """
    import os, pickle
    assert pickle.loads(pickle.dumps(os.stat)) in os.supports_fd
    statuses = [client.get("/").status_code for _ in range(2)]
    os.environ["LITEFS_MEDIA_ROOT_USES"] += "/impossible"
    print(*statuses, client.get("/lists").status_code, client.get("/sends/a").status_code)
    """
    assert checkout.printed_on_machine(START + code, LITEFS_MEDIA_ROOT_USES=str(record)) == "200 200 200 200"
    assert record.read_text() == "shop/views.py:13 looks for 'MEDIA_ROOT/logo.png'\n"


@pytest.mark.slow
def test_a_guarded_view_and_its_fix(checkout: Checkout) -> None:
    checkout.add({SETTINGS: MEDIA, "shop/urls.py": GUARDED})
    found = re.findall(r"shop/urls.py serves (\S+) from MEDIA_ROOT", checkout.deploy(*FIRST).stdout)
    assert found == ["/bills/", "/media/"]
    urls = checkout.path / "shop/urls.py"
    urls.write_text(urls.read_text().replace("django.views.static", "litefs_django.files.static"))
    checkout.add({SETTINGS: 'SILENCED_SYSTEM_CHECKS = []\nALLOWED_HOSTS = ["site.test"]', "manual/a": ""})
    assert "W119" not in checkout.deploy("--dry-run").warnings
    code = """
    url, _ = (storage.url(storage.save(name, io.BytesIO())) for name in ("own/a", "bills/b"))
    urls = [url, "/bills/b", "/bills/c", "/bills/../own/a", "/manual/a"]
    statuses = [client.get(each).status_code for each in urls]
    client.force_login(User.objects.create())
    print(*statuses, client.get(url).status_code)
    """
    assert checkout.printed_on_machine(START + code) == "302 200 404 404 200 200"
    in_development = checkout.manage("shell", "-v0", f"--command=if True:{START}{code}")
    assert in_development.stdout == "302 200 404 404 200 200\n"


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
    assert "W121" in [each["code"] for each in describe(".", "", "env", "")["findings"]]
    listed, _ = (storage.url(storage.save(name, io.BytesIO())) for name in ("a/b", "logos/c"))
    print(*(client.get(url).status_code for url in ("/media/a/b", listed, "/media/logos/c", "/media/logos/../a/b")))
    """
    assert checkout.printed_on_machine(START + code) == "302 200 200 404"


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
