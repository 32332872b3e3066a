"""What litefs_deploy finds in a site before it changes a machine, and whether its advice works."""

import re

import django
import pytest

from tests.support.machine import ROOT
from tests.support.messages import QUERY_AT_IMPORT
from tests.support.variants import slow
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout

SETTINGS = "shop/settings.py"
MODELS = """
    from django.db import models
    class Invoice(models.Model):
        pdf = models.FileField(upload_to="invoices/%Y")
"""
MEDIA = 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "/media/"'
ON_DISK = """
    STORAGES["default"] = {"BACKEND": "django.core.files.storage.FileSystemStorage"}
"""
SHARED = 'print(*settings.ONLINE_LITEFS["SHARED_DIRECTORIES"])'
GET_UPLOADS = """
    import io
    from django.core.files.storage import default_storage
    from django.core.management import call_command
    from django.test import Client
    call_command("migrate", verbosity=0)
    names = [default_storage.save(name, io.BytesIO(b"text")) for name in ("public/a", "invoices/a", "publication/a")]
    print(default_storage.__class__.__name__, end="")
    for name in (*names, "public/../invoices/a", "public/missing"):
        response = Client(headers={"host": "site.test"}).get(f"/media/{name}", secure=True)
        print("", response.getvalue().decode() if response.status_code == 200 else response.status_code, end="")
"""


@pytest.mark.slow
def test_production_settings_with_their_variables(checkout: Checkout) -> None:
    settings = """
        DEBUG = bool(int(os.environ.get("SHOP_DEBUG", "1")))
        PAYMENTS = "sandbox" if DEBUG else "live"
    """
    production = """
        from .settings import *
        SECRET_KEY, MAIL_KEY = os.environ["SHOP_SECRET"], os.environ["MAIL_KEY"]
        DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"sslmode": "require"}}
    """
    checkout.add({SETTINGS: settings, "shop/production.py": production, ".env.production": "MAIL_KEY=a"})
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert "extend shop.production" in result.stdout
    assert "the machines use SQLite like this computer" in result.stdout
    code = "print(settings.PAYMENTS, settings.SECRET_KEY)"
    assert checkout.printed_on_machine(code, MAIL_KEY="a") == "live generated"
    assert checkout.printed_on_machine(code, MAIL_KEY="a", SHOP_SECRET="own") == "live own"


@pytest.mark.exhaustive
def test_pythonpath_of_the_environment_file_adds_to_the_projects(checkout: Checkout) -> None:
    checkout.add({"src/prices.py": "", "vendor/taxes.py": "", ".env.production": "PYTHONPATH=vendor"})
    checkout.add({"shop/production.py": "from .settings import *\nimport prices, taxes"})
    result = checkout.deploy(*FIRST, PYTHONPATH=str(checkout.path / "src"))
    assert result.has_begun, result.refusal


@pytest.mark.slow
def test_one_refusal_whose_lines_are_enough(checkout: Checkout) -> None:
    online = f"""
        from .settings import *
        API_KEY, API_PORT = os.environ["API_KEY"], int(os.getenv("API_PORT"))
        REGION = os.environ.get("REGION", "")
        SIMPLE_JWT = {{"SIGNING_KEY": SECRET_KEY}}
        CELERY_BROKER_URL = "redis://:hunter2@localhost:6379/0"
        HUEY = {{"huey_class": "huey.SqliteHuey", "filename": BASE_DIR / "huey.db"}}
        EXPORTS = BASE_DIR / "var" / "exports"
        STATIC_ROOT = BASE_DIR / "assets"
        {MEDIA}
        if "MAILERS" not in globals():
            EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
        if (BASE_DIR / "shop/closed.py").exists():
            from .closed import *
    """
    scan = """
        from django.core.files.storage import FileSystemStorage
        class Scan(models.Model):
            file = models.FileField(storage=FileSystemStorage("scans"))
    """
    checkout.add({"shop/online.py": online, "shop/closed.py": "REGISTRATION_OPEN = False", "shop/models.py": MODELS})
    checkout.add({"shop/models.py": scan, ".gitignore": "closed.py\nbuilt.css\nnotes.txt", "notes.txt": ""})
    checkout.add({"shop/static/built.css": "", "assets/site.css": "", ".env.production": "EMAIL_PASSWORD=a"})
    checkout.add({"shop/urls.py": "from django.contrib.auth import urls\nurlpatterns += urls.urlpatterns"})
    result = checkout.deploy(*FIRST, "--base-settings=shop.online", VERBOSE, REGION="west")
    assert result.errors == {"E111", "E113", "E114", "E117", "E119"}
    assert "W112" in result.warnings
    assert "these settings differ: REGION, REGISTRATION_OPEN." in result.refusal
    assert "hunter2" not in result.stdout + result.stderr

    checkout.follow(result)
    checkout.add({"litefs_settings.py": ON_DISK})
    result = checkout.deploy(*FIRST, "--dry-run", VERBOSE, REGION="west")
    assert result.refusal == ""
    assert result.warnings == {"W108", "W110", "W112", "W114"}
    assert "notes.txt" not in result.file("files of the project")
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = ["public/"]'})
    printed = checkout.printed_on_machine(GET_UPLOADS, API_KEY="a", API_PORT="1", EMAIL_PASSWORD="a")
    assert printed == "FileSystemStorage text 403 403 404 404"


@pytest.mark.exhaustive
def test_alerts_by_mail(checkout: Checkout) -> None:
    admin = "a@site.test" if django.VERSION >= (6,) else ("A", "a@site.test")
    checkout.add({SETTINGS: f"ADMINS = [{admin!r}]"})
    result = checkout.deploy(*FIRST, "--dry-run", VERBOSE)
    assert '\nLITEFS["ALERTS"]["MAIL_ADMINS"] = True' in result.file("litefs_settings.py")
    assert "Alerts go to ADMINS: a@site.test" in result.stdout
    assert 'SERVER_EMAIL = "noreply@site.test"' in result.stdout
    assert "Alerts by mail may reach nobody. Mail goes to " in checkout.deploy(*FIRST, answers="y\n").stdout

    checkout.add({SETTINGS: 'globals().pop("MAILERS", None)\nEMAIL_HOST = "smtp.site.test"'})
    printed = checkout.deploy("--dry-run").stdout
    assert "DEFAULT_FROM_EMAIL is 'webmaster@localhost' and SERVER_EMAIL is 'root@localhost'" in printed
    assert "may reach nobody. Many mail services reject the sender: SERVER_EMAIL" in printed

    checkout.add({"litefs_settings.py": "\n".join(re.findall(r"\w+_EMAIL = .*", printed))})
    result = checkout.deploy("--dry-run", VERBOSE)
    assert result.warnings.isdisjoint({"W051", "W112", "W114"})
    assert "alerts]" not in result.file("install")
    code = """
        from litefs_django.deploy.review.description import describe
        print(*describe(".", "", "env", "")["site"]["node_settings"])
    """
    assert {"ADMINS", "EMAIL_HOST"} <= set(checkout.printed_on_machine(code).split())


@pytest.mark.slow
def test_alert_urls_stay_secret(checkout: Checkout) -> None:
    checkout.add({".env.production": "LITEFS_ALERT_URLS='json://a.test/hunter2 , json://b.test/hunter2'"})
    result = checkout.deploy(*FIRST, "--dry-run", VERBOSE)
    assert "apprise==" in result.file("requirements.txt"), result.refusal
    assert "W114" not in result.warnings
    assert "hunter2" not in result.stdout + result.stderr


@pytest.mark.exhaustive
def test_a_query_at_import(checkout: Checkout) -> None:
    query = 'if "litefs_settings" in sys.modules: connection.cursor().execute("SELECT * FROM auth_group")'
    checkout.add({"shop/models.py": f"import sys\nfrom django.db import connection\n{query}"})
    refusal = checkout.deploy(*FIRST).refusal
    assert QUERY_AT_IMPORT in refusal
    assert "INCLUDE" not in refusal


@pytest.mark.exhaustive
def test_a_package_that_only_production_has(checkout: Checkout) -> None:
    settings = 'STORAGES = {"default": {"BACKEND": "fastfiles.Storage"}}'
    checkout.add({"shop/production.py": f"from .settings import *\n{settings}"})
    checkout.add({"shop/models.py": 'from django.core.files.storage import storages\nstorages["default"]'})
    refusal = checkout.deploy(*FIRST).refusal
    assert "which lacks 'fastfiles'. Install the site's dependencies for production here" in refusal
    assert not re.search("INCLUDE|File ", refusal)


@pytest.mark.exhaustive
def test_development_settings_stop_each_deploy(checkout: Checkout) -> None:
    checkout.add({SETTINGS: f'{MEDIA}\nif DEBUG:\n    STATIC_URL = "/media/"', "shop/models.py": MODELS})
    checkout.add({"shop/prod.py": "from .settings import *", "../machine/facts": "listeners=80:nginx"})
    checkout.add({SETTINGS: 'MEDIA_URL = "/media/uploads/"', ".env.production": "A=1\nB C"})
    result = checkout.deploy(*FIRST, "--base-settings=shop.settings")
    found = {"E115", "E116", "E121"}
    assert result.errors == found
    assert all(text in result.refusal for text in ("nginx listens", "line 2: "))

    checkout.add(
        {"../machine/facts": "listeners=", "litefs_settings.py": 'SILENCED_SYSTEM_CHECKS += ["litefs_django.E116"]'}
    )
    checkout.pretend_deployed("export A=1")
    result = checkout.deploy()
    assert not result.has_begun
    assert result.errors == found - {"E116"}


@pytest.mark.slow
def test_settings_that_a_machine_would_refuse(checkout: Checkout) -> None:
    """A dry run has no trial, which would find them, too."""
    assert checkout.deploy(*FIRST).has_begun
    settings = """
        LITEFS["SECRET"] = SECRET_KEY
        MIDDLEWARE = [*MIDDLEWARE[1:], MIDDLEWARE[0]]
    """
    checkout.add({"litefs_settings.py": settings})
    result = checkout.deploy("--dry-run")
    assert not result.has_begun
    assert "(litefs_django.E034)" in result.refusal
    assert "(litefs_django.E032)" in result.refusal


@pytest.mark.slow
def test_errors_stop_a_later_deploy(checkout: Checkout) -> None:
    checkout.add({SETTINGS: f'{MEDIA}\nINSTALLED_APPS += ["litefs_django.files"]'})
    assert checkout.deploy(*FIRST).has_begun
    checkout.pretend_deployed()
    models = """
        from django.db import models
        from litefs_django.files.storage import DatabaseStorage
        class Contract(models.Model):
            scan = models.FileField(storage=DatabaseStorage())
    """
    settings = """
        DEBUG = True
        SILENCED_SYSTEM_CHECKS += ["litefs_django.E126", "litefs_django.E127"]
    """
    checkout.add({"shop/models.py": models, "litefs_settings.py": settings})
    result = checkout.deploy()
    assert not result.has_begun
    assert result.errors == {"E116", "E127"}
    assert "shop.Contract.scan" in result.refusal


@pytest.mark.exhaustive
def test_a_later_deploy_prints_each_warning(checkout: Checkout) -> None:
    first = checkout.deploy(*FIRST)
    checkout.pretend_deployed()
    assert checkout.deploy("--noinput").warnings == first.warnings == {"W108", "W114"}


@pytest.mark.parametrize(
    ("cores", "files", "is_warned"),
    [
        (2, {}, True),
        slow(1, {}, False),
        pytest.param(1, {".env.production": "WEB_CONCURRENCY=3"}, True, marks=pytest.mark.slow),
    ],
)
def test_state_in_memory(checkout: Checkout, cores: int, files: dict[str, str], is_warned: bool) -> None:
    checkout.add({SETTINGS: 'SESSION_ENGINE = "django.contrib.sessions.backends.cache"', **files})
    checkout.add({"../machine/facts": f"cores={cores}"})
    assert ("W005" in checkout.deploy(*FIRST).warnings) == is_warned


@pytest.mark.exhaustive
def test_only_settings_for_development(checkout: Checkout) -> None:
    checkout.add({"shop/development.py": "from .settings import *"})
    assert checkout.deploy(*FIRST, "--dry-run", "--base-settings=shop.development").errors == {"E115"}
    result = checkout.deploy(*FIRST, "--settings=shop.development")
    assert result.has_begun, result.refusal
    assert "The machines' settings extend shop.settings." in result.stdout


@pytest.mark.exhaustive
def test_a_lazy_storage_outside_of_the_project(checkout: Checkout) -> None:
    """Like django-storage-url, with dj-database-url."""
    settings = """
        from django.core.files.storage import FileSystemStorage
        from django.utils.functional import SimpleLazyObject
        Storage = lambda: SimpleLazyObject(lambda: FileSystemStorage("/data/media"))
        STORAGES = {"default": {"BACKEND": "shop.settings.Storage"}}
        STORAGES["staticfiles"] = {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"}
        DATABASE_URL, DATABASES["default"]["NAME"] = "sqlite:///db.sqlite3", "db.sqlite3"
    """
    checkout.add({SETTINGS: settings, "shop/models.py": MODELS})
    result = checkout.deploy(*FIRST)
    assert result.errors == {"E124"}, result.refusal
    checkout.follow(result)
    assert checkout.printed_on_machine(GET_UPLOADS).startswith("SharedStorage ")


@pytest.mark.exhaustive
def test_a_build_that_git_ignores(checkout: Checkout) -> None:
    checkout.add({".gitignore": "dist/", "shop/static/a.css": ""})
    checkout.add({f"shop/static/dist/{name}": "" for name in ("js/main-a1.js", ".vite/manifest.json")})
    result = checkout.deploy(*FIRST)
    assert result.errors == {"E111"}
    checkout.follow(result)
    result = checkout.deploy("--dry-run", VERBOSE)
    assert "shop/static/dist/.vite/manifest.json" in result.file("files of the project")


@pytest.mark.exhaustive
def test_domain_in_the_database(checkout: Checkout) -> None:
    checkout.add({SETTINGS: 'INSTALLED_APPS += ["django.contrib.sites"]\nSITE_ID = 1'})
    assert checkout.deploy(*FIRST).has_begun
    code = """
        from django.core.management import call_command
        from litefs_django.deploy.on_machine.tasks import TASKS
        call_command("migrate", verbosity=0)
        print(*TASKS["check_stored_domains"]())
        Site.objects.update(domain="site.test")
        print(TASKS["check_stored_domains"]())
    """
    before, after = checkout.printed_on_machine(code).splitlines()
    assert "lead to example.com, the domain of the Site in the database. Change it to site.test" in before
    assert "`litefs_deploy restart NODE` for each node" in before
    assert after == "[]"


@pytest.mark.exhaustive
def test_package_in_src(checkout: Checkout) -> None:
    checkout.add({"shop/urls.py": "import forgotten", "src/forgotten.py": "", ".gitignore": "forgotten.py"})
    (checkout.path / "shop").rename(checkout.path / "src/shop")
    path = f"{checkout.path}/src:{ROOT}"
    assert "No module named 'forgotten'" in checkout.deploy(*FIRST, PYTHONPATH=path).refusal
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["INCLUDE"] = ["src/forgotten.py", "src/*.mo"]'})
    result = checkout.deploy("--dry-run", VERBOSE, PYTHONPATH=path)
    assert result.errors == {"E102"}
    assert '="$release"/site/src:' in result.file("run")


@pytest.mark.exhaustive
def test_assets_beside_the_project(checkout: Checkout) -> None:
    checkout.add({SETTINGS: 'STATICFILES_DIRS = [BASE_DIR.parent / "frontend/dist"]', "../frontend/dist/a.js": ""})
    checkout.add({SETTINGS: 'TEMPLATES[0]["DIRS"] = ["../frontend/pages"]', "../frontend/pages/a.html": ""})
    checkout.add({SETTINGS: 'LOCALE_PATHS = ["/usr/share"]'})
    assert "The site needs ../frontend/dist, ../frontend/pages, but" in checkout.deploy(*FIRST).refusal
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["INCLUDE"] = ["../frontend"]'})
    assert checkout.deploy().errors == {"E102", "E111"}

    (checkout.path / "frontend").symlink_to("../frontend")
    checkout.add({SETTINGS: 'STATICFILES_DIRS, TEMPLATES[0]["DIRS"] = ["frontend/dist"], ["frontend/pages"]'})
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["INCLUDE"] = ["frontend"]'})
    result = checkout.deploy("--dry-run", VERBOSE)
    assert not result.refusal
    assert "frontend/dist/a.js" in result.file("files of the project")


@pytest.mark.exhaustive
def test_a_later_machine_with_ipv6(checkout: Checkout) -> None:
    assert checkout.deploy(*FIRST).has_begun
    ssh = checkout.machine / "ssh"
    ssh.write_text(ssh.read_text().replace("127.0.0.1", "::1"))
    line = 'LITEFS["BIND_ADDRESS"] = "::"'
    assert line in checkout.deploy().refusal
    checkout.add({"litefs_settings.py": line})
    assert checkout.deploy().has_begun
