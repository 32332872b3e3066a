"""The frames that db/loading.py looks for, while a real manage.py loads a site."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.deploy.disk import write

SITE = {
    "settings.py": """
SECRET_KEY = "key"
INSTALLED_APPS = ["shop.Shop"]
MIDDLEWARE = ["shop.middleware"]
ROOT_URLCONF = "urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
""",
    "shop/__init__.py": """
import sys, traceback
from django.apps import AppConfig

stacks = {}

def record(place):
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    stacks[place] = [f"{frame.f_globals['__name__']}:{frame.f_code.co_name}" for frame in frames]
    return frames

def middleware(get_response):
    record("middleware")
    return get_response

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        frames = record("ready")
        stacks["argv"] = frames[stacks["ready"].index("django.core.management:execute")].f_locals["self"].argv
""",
    "shop/models.py": """
import shop
from django.db import models

shop.record("models")

class Item(models.Model):
    price = models.IntegerField(default=0)
""",
    "urls.py": "import shop; shop.record('urls'); urlpatterns = []",
    "shop/management/commands/visit.py": """
import json, logging, shop
from django.core.handlers.wsgi import WSGIHandler
from django.core.management.base import BaseCommand
from django.db import connection
from shop.models import Item

def skip(execute, sql, params, many, context):
    shop.record(sql.split()[0])
    return execute("UPDATE other SET x = 1", (), many, context)

class Command(BaseCommand):
    def handle(self, **options):
        WSGIHandler()
        handler = logging.Handler()
        handler.emit = lambda record: shop.record("log")
        logging.getLogger("shop").addHandler(handler)
        logging.getLogger("shop").error("text")
        connection.cursor().execute("CREATE TABLE other AS SELECT 0 AS x")
        with connection.execute_wrapper(skip):
            Item(pk=1).save()
        print(json.dumps(shop.stacks))
""",
}


@pytest.mark.slow
def test_the_stack_shows_what_loads_the_site(tmp_path: Path) -> None:
    write(tmp_path, SITE)
    command = [sys.executable, "-m", "django", "visit"]
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    stacks = json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment))
    assert "django.apps.registry:populate" in stacks["models"]
    assert "django.apps.registry:populate" in stacks["ready"]
    assert "django.core.handlers.base:load_middleware" in stacks["middleware"]
    assert "django.urls.resolvers:urlconf_module" in stacks["urls"]
    assert "logging:callHandlers" in stacks["log"]
    assert "django.db.models.base:_do_update" in stacks["UPDATE"]
    assert "INSERT" not in stacks, "one changed row ends save()"
    assert stacks["argv"][1:] == ["visit"]
