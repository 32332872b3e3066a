import json
import pickle
import subprocess
import sys
from textwrap import dedent
from unittest.mock import Mock

import pytest

import litefs_django
from litefs_django.forwarding.log import logger


def modules_after(code: str) -> set[str]:
    """Return the modules that a new Python process imports for `code`."""
    program = f"import sys; before = set(sys.modules); {code}; import json; print(json.dumps(sorted(seen - before)))"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    return set(json.loads(result.stdout))


def test_public_names() -> None:
    """These names follow semantic versioning."""
    assert litefs_django.__all__ == [
        "ClusterStatus",
        "CommitOutcomeUnknown",
        "Lease",
        "Node",
        "NodeStatus",
        "NotPrimaryError",
        "Position",
        "Problem",
        "ReadCanceled",
        "cluster_status",
        "is_primary",
        "position",
        "primary",
        "status",
        "wait_for",
    ]


@pytest.mark.parametrize("name", litefs_django.__all__)
def test_import(name: str) -> None:
    assert getattr(litefs_django, name).__name__ == name
    assert name in dir(litefs_django)


@pytest.mark.parametrize("name", ["CommitOutcomeUnknown", "NotPrimaryError", "ReadCanceled"])
def test_exceptions_as_side_effects(name: str) -> None:
    kind = getattr(litefs_django, name)
    with pytest.raises(kind) as caught:
        Mock(side_effect=kind)()
    assert (str(caught.value), caught.value.alias) == ("", "default")
    assert str(pickle.loads(pickle.dumps(kind("message")))) == "message"


def test_unknown_name() -> None:
    with pytest.raises(AttributeError, match="module 'litefs_django' has no attribute 'Nothing'"):
        litefs_django.Nothing  # noqa: B018


def test_package_imports_no_other_module() -> None:
    """The supervisor imports the package and must not load Django."""
    modules = modules_after("import litefs_django; seen = set(sys.modules)")
    assert modules == {"litefs_django", "litefs_django.version"}


def test_names_are_imported_lazily() -> None:
    code = "import litefs_django; litefs_django.NotPrimaryError; seen = set(sys.modules)"
    assert {"litefs_django.exceptions", "django"} <= modules_after(code)


def test_documented_logger() -> None:
    assert logger.name == "litefs_django.forwarding"


_ONLY_THE_APP = """\
from django.conf import settings
from django.core import checks, wsgi
from django.db import connection
urlpatterns = []
settings.configure(
    SECRET_KEY="key",
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["litefs_django"],
    MIDDLEWARE=["litefs_django.middleware.LiteFSMiddleware"],
    DATABASES={"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
    LITEFS={"NODE": "a", "NODES": {"a": {"ADDRESS": "127.0.0.1"}}, "PRIMARY": "a"},
)
wsgi.get_wsgi_application()
checks.run_checks()
assert connection.vendor == "sqlite"
seen = set(sys.modules)"""


def test_the_app_imports_no_optional_part() -> None:
    parts = ("deploy", "backup", "directories", "server", "files", "alerts.dispatcher", "testing", "huey", "cache")
    modules = modules_after(_ONLY_THE_APP)
    assert {"litefs_django.forwarding.flow", "litefs_django.db.backends.sqlite3.base"} <= modules
    assert modules.isdisjoint(f"litefs_django.{part}" for part in parts)


@pytest.mark.slow
def test_each_signature_can_be_inspected() -> None:
    """inspect.signature() evaluates annotations. Those that only mypy can read need the import from __future__."""
    code = """
        import annotationlib, django, importlib, inspect, pkgutil, litefs_django
        django.setup()
        for found in pkgutil.walk_packages(litefs_django.__path__, "litefs_django."):
            if not found.name.endswith(("__main__", "_settings", "deployed_urls", "task_worker")):
                for value in list(vars(importlib.import_module(found.name)).values()):
                    if issubclass(type(value), (type, type(lambda: 0))) and value.__module__ == found.name:
                        for each in (value, *filter(inspect.isfunction, vars(value).values())):
                            annotationlib.get_annotations(each)
    """
    subprocess.run([sys.executable, "-c", dedent(code)], check=True)
