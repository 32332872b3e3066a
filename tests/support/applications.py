"""Small applications that the tests run under litefs_run."""

import re
import sys

# Prints the signals it receives. Exits on SIGTERM, with the exit code given as argument.
IDLE = """
import os, signal, sys, time
def note(number, frame):
    os.write(1, f"got {signal.Signals(number).name}\\n".encode())
    if number == signal.SIGTERM:
        sys.exit(int(sys.argv[1]) if sys.argv[1:] else 0)
for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGTERM):
    signal.signal(number, note)
print("application runs", flush=True)
while True:
    time.sleep(60)
"""

IGNORES_SIGTERM = (
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); time.sleep(600)"
)

# The beginning of an application that uses tags. It creates their table, which is much faster than --migrate.
SETUP = """
import django; django.setup()
from django.db import DatabaseError, connection, transaction
from tests.support.project.models import Tag
if "cluster_tag" not in connection.introspection.table_names():
    with connection.schema_editor() as editor:
        editor.create_model(Tag)
        editor.execute("CREATE TABLE filler (process INTEGER PRIMARY KEY, data)")
connection.close()
"""

# Processes that write through the ORM until SIGTERM, and print each acknowledged name. Arguments: the number of
# processes, and additional bytes per transaction, to spend more time in commits.
WRITERS = f"""{SETUP}
import multiprocessing, os, signal, sys, time
def output(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())  # one write: lines of processes do not mix
stopping = []
signal.signal(signal.SIGTERM, lambda *args: stopping.append(1))
def write():
    size = int(sys.argv[2]) if sys.argv[2:] else 0
    def create(name):
        if not size:
            Tag.objects.create(name=name)
            return
        with transaction.atomic():
            Tag.objects.create(name=name)
            connection.cursor().execute("REPLACE INTO filler VALUES (%s, randomblob(%s))", [os.getpid(), size])
    for count in range(10 ** 9):
        if stopping:
            break
        name = f"{{os.getpid()}}-{{count}}"
        try:
            create(name)
        except DatabaseError as error:
            output("failed", type(error).__name__, error)
            time.sleep(0.1)
        else:
            output("wrote", name)
if __name__ == "__main__":
    processes = [multiprocessing.get_context("fork").Process(target=write) for _ in range(int(sys.argv[1]))]
    for process in processes:
        process.start()
    while not stopping and any(process.is_alive() for process in processes):
        time.sleep(0.05)
    for process in processes:
        process.terminate()
    for process in processes:
        process.join()
    sys.exit(max(abs(process.exitcode) for process in processes))
"""


# Reads continuously. Prints each new connection and each error, after the seconds that it took.
READER = f"""{SETUP}
import time
seen = None
while True:
    started = time.monotonic()
    try:
        Tag.objects.count()
    except DatabaseError as error:
        print(time.monotonic() - started, "s: refused:", error, flush=True)
    else:
        if connection.connection is not seen:
            seen = connection.connection
            print(time.monotonic() - started, "s: connected", flush=True)
    time.sleep(0.002)
"""


def acknowledged(output: str) -> set[str]:
    """Return the names of the tags that WRITERS have created, according to this output."""
    return set(re.findall(r"wrote (\d+-\d+)", output))


def python(code: str, *arguments: str) -> list[str]:
    """Return the command that runs this code."""
    return [sys.executable, "-c", code, *arguments]


def web_server(server: str, address: str, *, workers: int = 1, threads: int = 8) -> list[str]:
    """Return the command that serves the project at HOST:PORT.

    `server` is "gunicorn", "uvicorn", "runserver", or "wsgi" or "asgi" for gunicorn with a worker of this package.
    "sockets" is "asgi" with the consumers of project/sockets.py.
    """
    if server == "runserver":
        return [sys.executable, "-m", "django", "runserver", "--noreload", address]
    options = [f"--bind={address}", f"--workers={workers}", f"--threads={threads}", "--no-control-socket"]
    if server == "gunicorn":
        return [sys.executable, "-m", "gunicorn", "django.core.wsgi:get_wsgi_application()", *options]
    if server == "sockets":
        options.append("--worker-class=litefs_django.server.asgi.Worker")
        return [sys.executable, "-m", "gunicorn", "tests.support.project.sockets:get_application()", *options]
    if server in ("wsgi", "asgi"):
        options.append(f"--worker-class=litefs_django.server.{server}.Worker")
        return [sys.executable, "-m", "gunicorn", f"django.core.{server}:get_{server}_application()", *options]
    host, port = address.split(":")
    options = [f"--host={host}", f"--port={port}", "--lifespan=off", "--no-access-log"]
    return [sys.executable, "-m", "uvicorn", "--factory", "django.core.asgi:get_asgi_application", *options]
