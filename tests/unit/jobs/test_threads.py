"""Threads that a site starts while it loads. Django loads once, so this needs a process. The role is a fake."""

import subprocess
import sys
from pathlib import Path

import pytest

SITE = """
import sys, threading, time

import django
from django.apps import AppConfig
from django.conf import settings
from django.db import connections

from litefs_django import node
from litefs_django.jobs import threads

is_primary = False
waiting = set()
has_queried, has_lost_role = threading.Event(), threading.Event()

def check_role():
    waiting.add(threading.current_thread().name)
    return is_primary

def query():
    connections["plain"].cursor().execute("SELECT 1")
    print(threading.current_thread().name, "on the primary" if is_primary else "on a replica")
    connections.close_all()

def query_twice():
    query()
    has_queried.set()
    has_lost_role.wait()
    query()

def start(name, target=query):
    thread = threading.Thread(target=target, name=name)
    thread.start()
    return thread

def wait_until_job_is_held():
    waiting.clear()
    while "job" not in waiting:
        time.sleep(0.001)

class Site(AppConfig):
    name = "email"

    def ready(self):
        start("a part of the loading").join()
        start("job", query_twice)

node.is_primary = check_role
threads._INTERVAL = 0.001
threads._LONGEST_BLOCKAGE = 0.05
settings.configure(
    INSTALLED_APPS=["__main__.Site", "litefs_django"],
    DATABASES={
        "default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"},
        "plain": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{sys.argv[1]}/plain.sqlite3"},
    },
    LITEFS={name: f"{sys.argv[1]}/{name}" for name in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")},
)
django.setup()
wait_until_job_is_held()
start("a later thread").join()
is_primary = True
has_queried.wait()
is_primary = False
has_lost_role.set()
wait_until_job_is_held()
"""


@pytest.mark.slow
def test_a_job_queries_only_on_the_primary(tmp_path: Path) -> None:
    """The process ends although the job is held at its second query."""
    command = [sys.executable, "-W", "ignore", "-c", SITE, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        "a part of the loading on a replica",
        "a later thread on a replica",
        "job on the primary",
    ]


TOOL = """
import sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import django
from django.apps import AppConfig
from django.conf import settings
from django.db import connection

is_loaded, has_begun = threading.Event(), threading.Event()

def query():
    connection.ensure_connection()
    has_begun.set()
    connection.cursor().execute("SELECT 1")
    print("has queried")

def schedule():
    is_loaded.wait()
    ThreadPoolExecutor().submit(query)

class Site(AppConfig):
    name = "email"

    def ready(self):
        threading.Thread(target=schedule).start()

settings.configure(
    INSTALLED_APPS=["__main__.Site", "litefs_django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
is_loaded.set()
has_begun.wait()
time.sleep(0.2)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("name", "output"), [("litefs_local", ""), ("runserver", "has queried\n")])
def test_a_tool_keeps_a_scheduler_from_the_real_database(name: str, output: str) -> None:
    command = [sys.executable, "-W", "ignore", "-c", TOOL, name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stdout) == (0, output), done.stderr
