"""litefs_local, with a project from startproject that has only added the app."""

import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support.local_cluster import Local
from tests.support.machine import wait_until
from tests.unit.deploy.checkout import Checkout
from tests.unit.deploy.oracle import Oracle

pytestmark = pytest.mark.slow

VISITOR = "127.0.0.3"  # the nodes connect from another address
SITE = {
    "shop/settings.py": """
        MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "media/"
        STATIC_ROOT = BASE_DIR / "collected"
        CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "kept"}}
        LITEFS = {"ENABLED": False, "BACKUP": f"file://{BASE_DIR}/backup", "LEASE_TTL": 5, "STOP_TIMEOUT": 10}
        LITEFS_DEPLOY = {"WORKERS": ["python manage.py run_huey listed"]}
    """,
    "shop/management/commands/run_huey.py": """
        import os, signal
        from django.core.cache import cache
        from django.core.management import BaseCommand

        class Command(BaseCommand):
            def run_from_argv(self, argv):
                cache.set(argv[2], f"{os.environ['NODE']} {os.getpid()}")
                print("working", flush=True)
                signal.pause()
    """,
    "shop/urls.py": """
        from django.contrib.auth.models import Group
        from django.core.cache import cache
        from django.core.files.base import ContentFile
        from django.core.files.storage import default_storage
        from django.http import HttpResponse
        from django.views.decorators.csrf import csrf_exempt

        @csrf_exempt
        def index(request):
            if request.method == "POST":
                Group.objects.create(name=request.POST["name"])
                default_storage.save("new.txt", ContentFile(b"new"))
            names = Group.objects.order_by("pk").values_list("name", flat=True)
            return HttpResponse(f"{cache.get('a', '')}{' '.join(names)} {default_storage.url('a.txt')}")

        urlpatterns += [path("", index), path("worker/<name>", lambda request, name: HttpResponse(cache.get(name, "")))]
        urlpatterns += [path("ip", lambda request: HttpResponse(request.headers["X-Real-IP"]))]
    """,
    "media/a.txt": "upload",
    "collected/built.js": "built",
}


@pytest.fixture
def local(tmp_path: Path, litefs_binary: Path) -> Local:
    return Local(Checkout(tmp_path), litefs_binary)


def wait_for_workers(local: Local, *nodes: str) -> list[str]:
    """Return the process ids of both workers, once they have written on one of these nodes."""

    def reports() -> list[str]:
        return [local.get(nodes[0], f"/worker/{name}") for name in ("listed", "by_hand")]

    wait_until(lambda: all(each.startswith(nodes) for each in reports()), "the workers run on the primary")
    return [each.split()[1] for each in reports()]


def real_ip(url: str) -> str:
    """Return the X-Real-IP that the view gets from a visitor who claims another address."""
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=60, source_address=(VISITOR, 0))) as connection:
        connection.request("GET", "/ip", headers={"X-Real-IP": "192.0.2.1", "X-Forwarded-For": "192.0.2.1"})
        return connection.getresponse().read().decode()


def is_running(pid: str) -> bool:
    return os.path.exists(f"/proc/{pid}/exe")  # a zombie has none


@pytest.mark.parametrize("server", ["wsgi", pytest.param("asgi", marks=pytest.mark.exhaustive)])
def test_a_project_with_its_data(local: Local, server: str) -> None:
    local.checkout.add(SITE)
    wsgi = local.checkout.path / "shop/wsgi.py"
    wsgi.write_text(wsgi.read_text().replace("environ.setdefault", "environ.__setitem__"))  # forces the real database
    local.checkout.add({"shop/settings.py": 'ASGI_APPLICATION = "shop.asgi.application"' if server == "asgi" else ""})
    local.checkout.manage("migrate", "auth")
    local.checkout.manage(
        "shell", "--command=Group.objects.create(name='old'); User.objects.create(last_name='/media/a.txt')"
    )
    before = local.files()
    with ExitStack() as stack, local.serving() as launcher:
        by_hand = stack.enter_context(local.start("manage", "run_huey", "by_hand"))
        stack.callback(by_hand.terminate)
        first, second = (name for name in local.urls if name != local.primary)
        name, url = local.get(first).split()
        assert (name, local.get(second, url)) == ("old", "upload\n")
        assert "#content" in local.get(first, "/static/admin/css/base.css")
        assert local.get(first, "/static/built.js") == "built\n"
        assert {real_ip(url) for url in local.urls.values()} == {VISITOR}
        assert '"role"' in local.get(first, "/litefs/readiness")
        for path in ("/litefs/primary", "/media/a.txt"):
            with pytest.raises(urllib.error.HTTPError) as refused:
                local.get(first, path)
            refused.value.close()
        assert "is running already" in local.run()
        workers = wait_for_workers(local, local.primary)

        hint = f"To start it again, run: python manage.py litefs_local start {local.primary}"
        assert local.run("kill", local.primary) == f"{local.primary} is down. {hint}\n"
        assert local.get(first, data=b"name=new").startswith("old new ")
        status = local.run("status")
        assert "Not healthy" in status
        assert hint in status
        assert local.run("manage", "shell", "-v0", "-c", "print(Group.objects.count())") == "2\n"
        assert " serves at " in local.run("start", local.primary)
        wait_until(lambda: local.get(local.primary).startswith("old new "), "the node has the write")
        workers += wait_for_workers(local, first, second)
        launcher.send_signal(signal.SIGINT)
        launcher.wait()
        assert not [pid for pid in workers if is_running(pid)]
    failover = local.log.partition(" was killed.\n")[2].partition(f"{local.primary} starts again.")[0]
    lines = [line for line in failover.splitlines() if not line.endswith(" | worker: working")]
    assert len(lines) <= 4, failover  # two for each election; a busy machine may need a second one
    assert "There is no primary." in failover
    assert " is the primary now, after " in failover
    assert " | worker: working" in local.log
    assert launcher.returncode == 0
    assert "Stored texts have 1 link to an upload without a valid signature" in local.output
    assert "/litefs/primary" not in local.log
    assert "(The URL has no valid signature, and PUBLIC_UPLOADS does not list the file.)" in local.log
    assert (local.mounts(), list(local.temporary.iterdir())) == ([], [])
    assert local.files() == before


@pytest.mark.exhaustive
def test_a_site_with_tasks_and_files_needs_no_line(local: Local) -> None:
    settings = """
        INSTALLED_APPS += ["huey.contrib.djhuey"]
        HUEY = {"huey_class": "huey.SqliteHuey", "filename": BASE_DIR / "huey.db", "immediate": False}
        EXPORTS = BASE_DIR / "exports"
    """
    tasks = """
        from django.conf import settings
        from huey.contrib.djhuey import task

        @task()
        def export(name):
            (settings.EXPORTS / name).touch()
    """
    urls = """
        import os
        from django.conf import settings
        from django.http import HttpResponse
        from shop.tasks import export

        urlpatterns += [path("export/<name>", lambda request, name: HttpResponse(export(name).id))]
        urlpatterns += [path("exports", lambda request: HttpResponse(" ".join(sorted(os.listdir(settings.EXPORTS)))))]
    """
    local.checkout.add({"shop/settings.py": settings, "shop/tasks.py": tasks, "shop/urls.py": urls})
    local.checkout.add({".gitignore": "huey.db"})
    with local.serving():
        survivor = next(name for name in local.urls if name != local.primary)
        local.get(survivor, "/export/a")
        wait_until(lambda: local.get(survivor, "/exports") == "a", "the worker has run the task")
        local.run("kill", local.primary)
        local.get(survivor, "/export/b")
        wait_until(lambda: local.get(survivor, "/exports") == "a b", "the next primary has run the task")
    assert "The nodes assume these settings" in local.output


@pytest.mark.exhaustive
def test_a_site_that_expects_redis_and_has_a_bucket(local: Local) -> None:
    settings = """
        from django.conf import global_settings
        CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache"}}
        CACHES["default"]["LOCATION"] = "redis://127.0.0.1:1"
        SESSION_ENGINE = "django.contrib.sessions.backends.cache"
        STORAGES = global_settings.STORAGES | {"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
        MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "https://bucket.test/"
    """
    urls = """
        from django.conf import settings
        from django.core.cache import cache
        from django.http import HttpResponse

        def visit(request):
            request.session["seen"] = True
            cache.add("visits", 0)
            with open(settings.MEDIA_ROOT / "visits", "a") as file:
                file.write("x")
            return HttpResponse(f"{cache.incr('visits')} {(settings.MEDIA_ROOT / 'visits').read_text()}")

        urlpatterns += [path("visit", visit)]
    """
    local.checkout.add({"shop/settings.py": settings, "shop/urls.py": urls, "media/a.txt": "upload"})
    with local.serving():
        survivor = next(name for name in local.urls if name != local.primary)
        assert local.get(survivor, "/visit") == "1 x"
        local.run("kill", local.primary)
        assert local.get(survivor, "/visit") == "2 xx"
    assert "Warning" not in local.output.partition("Not a copy")[0]


@pytest.mark.exhaustive
def test_the_line_that_shares_a_written_stylesheet(local: Local) -> None:
    urls = """
        from django.conf import settings
        from django.http import HttpResponse

        def build(request):
            (settings.STATIC_ROOT / "CACHE/css").mkdir(parents=True, exist_ok=True)
            (settings.STATIC_ROOT / "CACHE/css/a.css").write_text("built")
            return HttpResponse()

        urlpatterns += [path("build", build)]
    """
    local.checkout.add({"shop/urls.py": urls, "shop/settings.py": 'STATIC_ROOT = BASE_DIR / "collected"'})
    with local.serving():
        local.get("web2", "/build")
    assert "in 'STATIC_ROOT/CACHE' that the other nodes lack" in local.log
    local.checkout.add({"shop/settings.py": "\n".join(re.findall(r"^ +(LITEFS_DEPLOY.*)", local.log, re.MULTILINE))})
    with local.serving():
        local.get("web2", "/build")
        assert [local.get(node, "/static/CACHE/css/a.css") for node in local.urls] == ["built"] * 3
    assert "that the other nodes lack" not in local.log


@pytest.mark.exhaustive
def test_the_project_is_read_only(local: Local) -> None:
    urls = """
        import subprocess
        from django.conf import settings
        from django.http import HttpResponse

        def write(request, name):
            path = settings.BASE_DIR / name
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text("new")
            except PermissionError:
                return HttpResponse("refused")
            return HttpResponse("saved")

        def touch(request, name):
            return HttpResponse("refused" if subprocess.call(["touch", name]) else "saved")

        urlpatterns += [path("write/<path:name>", write), path("touch/<path:name>", touch)]
    """
    local.checkout.add({"shop/urls.py": urls})
    paths = ["/write/charts/2027/a.png", "/write/logs/a.log", "/touch/charts/b.png", "/touch/logs/b.log"]
    with local.serving():
        assert {local.get("web2", path) for path in (*paths, "/write/manage.py", "/touch/new")} == {"refused"}
        assert "the release is read-only" in local.run("manage", "shell", "-c", "open('a.txt', 'w')")
    local.checkout.add({"shop/settings.py": "\n".join(re.findall(r"\s\s+(LITEFS_DEPLOY.*)", local.log))})
    with local.serving():
        assert [local.get("web2", path) for path in paths] == ["saved"] * 4
        local.run("kill", "web2")
        local.run("start", "web2")
        assert [local.get("web2", path) for path in paths] == ["saved"] * 4
    assert "The nodes share: MEDIA_ROOT, charts." in local.output
    assert "Cannot write" not in local.log


WITH_FILES = {
    "shop/settings.py": """
        MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "media/"
        ATTACHMENTS = BASE_DIR / "data"
        CHANNEL_LAYERS = {"default": {"BACKEND": "channels.layers.InMemoryChannelLayer"}}
        CELERY_BROKER_URL = "redis://:password@127.0.0.1:1"
        STORAGES = {"scans": {"BACKEND": "shop.storage.Scans"}}
        STORAGES["default"] = {"BACKEND": "django.core.files.storage.FileSystemStorage"}
        STORAGES["staticfiles"] = {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"}
        ADMINS = ["admin@site.test"] if "MAILERS" in globals() else [("Admin", "admin@site.test")]
        (BASE_DIR.parent / "beside.txt").read_text()
    """,
    "shop/urls.py": """
        from django.conf import settings
        from django.core.files.storage import storages

        def take(request):
            found = [*storages["scans"].listdir("")[1], *(it.name for it in settings.MEDIA_ROOT.iterdir())]
            storages["scans"].delete("scan.txt")
            (settings.MEDIA_ROOT / "a.txt").unlink(missing_ok=True)
            return HttpResponse(" ".join(found))

        urlpatterns += [path("take", take), path("error", lambda request: 1 / 0)]
    """,
    "media/a.txt": "upload",
    "../beside.txt": "",
    "celery.py": "",
}


@pytest.mark.exhaustive
def test_the_nodes_share_media_root_and_change_nothing_real(local: Local) -> None:
    with ExitStack() as stack:
        oracle = Oracle(local.checkout, stack)
        oracle.add_writes(uses_network=False)
        storage = f"""
            from django.core.files.storage import FileSystemStorage
            class Scans(FileSystemStorage):
                base_location = "{oracle.outside}/scans"
        """
        local.checkout.add(WITH_FILES | {"shop/storage.py": storage, f"{oracle.outside}/scans/scan.txt": ""})
        local.checkout.add({"shop/settings.py": f'ARCHIVE = "{oracle.outside}"'})
        with oracle.unchanged(), local.serving():
            for node in local.urls:
                assert local.get(node) == "tried"
                assert local.get(node, "/take") == ("scan.txt a.txt" if node == "web1" else "")  # on the primary
            with pytest.raises(urllib.error.HTTPError) as failed:
                local.get("web1", "/error")
            failed.value.close()
            code = "from shop.urls import index; print(index(None).content)"
            assert local.run("manage", "shell", "-v0", "-c", code).endswith("b'tried'\n")
    assert "To: admin@site.test" in local.log
    above_urls = local.output.partition("http://")[0]
    assert "- CELERY_BROKER_URL: " in above_urls
    assert "- ARCHIVE: " in above_urls
    assert "password" not in above_urls
    codes = set(re.findall(r"\(litefs_django\.(\w+)\)", above_urls))
    assert codes == {"E114", "E119", "W107"}  # the others need a release that loads; this one lacks beside.txt


@pytest.mark.exhaustive
def test_a_site_without_media_root(local: Local) -> None:
    urls = """
        from pathlib import Path
        from django.core.files.storage import default_storage
        from django.http import HttpResponse

        def visit(request):
            with open(default_storage.path("visits"), "a") as file:
                file.write("x")
            return HttpResponse(Path(file.name).read_text())

        urlpatterns += [path("visit", visit)]
    """
    local.checkout.add({"shop/urls.py": urls})
    before = local.files()
    with local.serving():
        assert [local.get(node, "/visit") for node in local.urls] == ["x", "xx", "xxx"]
    assert local.files() == before


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["manage.py", "shop"])
def test_a_shared_directory_with_code(local: Local, name: str) -> None:
    local.checkout.add({"shop/settings.py": f'LITEFS_DEPLOY = {{"SHARED_DIRECTORIES": ["{name}"]}}'})
    assert f"'{name}' is not valid. Name a directory of the project" in local.run()


@pytest.mark.exhaustive
def test_the_recipe_for_an_own_engine(local: Local) -> None:
    backend = """
        import os, sys
        from django.db.backends.sqlite3 import base
        class DatabaseWrapper(base.DatabaseWrapper):
            def get_new_connection(self, params):
                sys.exit(f"{os.environ['NODE']} has connected with {params.pop('own')}")
    """
    settings = 'DATABASES["default"] |= {"ENGINE": "shop.backend", "OPTIONS": {"own": "its option"}}'
    local.checkout.add({"shop/backend/base.py": backend, "shop/settings.py": settings})
    _, module, lines = re.split(r"\t +# .*\n", local.run())
    local.checkout.add({"litefs_backend/base.py": module, "shop/settings.py": lines})
    output = local.run()
    assert "web1 has connected with its option" in output
    assert "W117" not in output


@pytest.mark.exhaustive
def test_a_killed_launcher(local: Local) -> None:
    with local.serving() as launcher:
        launcher.kill()
        wait_until(lambda: not local.mounts(), "the nodes have stopped")
    assert "No local cluster of this project is ready." in local.run("status")
    local.checkout.add({"shop/urls.py": "import forgotten"})
    output = local.run()
    assert output.endswith("    import forgotten\nModuleNotFoundError: No module named 'forgotten'\n")
    assert list(local.temporary.iterdir()) == []


@pytest.mark.exhaustive
def test_without_fuse(local: Local) -> None:
    command = ["setpriv", "--bounding-set=-sys_admin", sys.executable, "manage.py", "litefs_local"]
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    ended = subprocess.run(command, cwd=local.checkout.path, env=environment, capture_output=True, text=True)
    assert ended.returncode == 1
    assert (
        "LiteFS needs FUSE, and this computer lacks:\n- the right to mount (CAP_SYS_ADMIN): docker run" in ended.stderr
    )
