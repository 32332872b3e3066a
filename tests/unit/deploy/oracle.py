"""A site that writes in each way: in its settings, in `ready()`, in a migration, and in the view of "/"."""

import select
import socket
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from litefs_django.deploy.isolation import kernel
from tests.unit.deploy import oracle_ways as ways
from tests.unit.deploy.checkout import Checkout

THROUGH_A_LIBRARY = "it uses the network through a library"


def snapshot(directory: Path) -> dict[str, object]:
    """Return all that a write can change, except bytecode, which the owner's own process writes."""
    found: dict[str, object] = {}
    for path in directory.rglob("*"):
        if "__pycache__" not in path.parts:
            status = path.lstat()
            content = (status.st_mtime_ns, path.read_bytes()) if path.is_file() else None
            found[str(path.relative_to(directory))] = (status.st_mode, content)
    return found


def _fill(directory: Path) -> None:
    with closing(sqlite3.connect(":memory:")) as queue:
        queue.execute("CREATE TABLE task (name)")
        database = queue.serialize()
    for name in ways.ALL_FILES:
        (directory / name / "empty").mkdir(parents=True)
        (directory / name / "file").write_text("the only copy")
        (directory / name / "db").write_bytes(database)


class Oracle:
    """The site changes `outside`, and its own "data", which git ignores. `sockets` are its services."""

    def __init__(self, checkout: Checkout, stack: ExitStack) -> None:
        self.checkout = checkout
        self.outside = checkout.path.parent / "real files"
        tcp = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.port = tcp.getsockname()[1]
        udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.bind(("127.0.0.1", self.port))
        unix = stack.enter_context(socket.socket(socket.AF_UNIX))
        unix.bind(f"\0oracle {self.port}")
        unix.listen()
        self.sockets = [tcp, udp, unix]
        _fill(self.outside)
        _fill(checkout.path / "data")
        mail = f"""
            if "MAILERS" in globals():
                MAILERS["default"]["BACKEND"] = "django.core.mail.backends.smtp.EmailBackend"
                MAILERS["default"]["OPTIONS"] = dict(host="127.0.0.1", port={self.port}, timeout=0.1)
            else:
                EMAIL_HOST, EMAIL_PORT, EMAIL_TIMEOUT = "127.0.0.1", {self.port}, 0.1
        """
        checkout.add({"shop/ways.py": Path(ways.__file__).read_text(), "shop/settings.py": mail, ".gitignore": "data"})

    def add_writes(self, *, uses_network: bool = True) -> None:
        """Let the site write whenever it has a node's variables, and catch the errors. Its page is "tried"."""
        early = [*ways.FILES, *(ways.NETWORK if uses_network else ())]
        if kernel.can_confine_writes() and uses_network:
            early += [*ways.FILES_WITHOUT_PYTHON, *ways.NETWORK_WITHOUT_PYTHON]
        late = [*early, *ways.FILES_OF_DJANGO, *ways.SERVICES_OF_DJANGO]
        # A local node's litefs_run loads the site without the kernel's help.
        every = sorted({*late, *(ways.FILES_WITHOUT_PYTHON if kernel.can_confine_writes() else ())})
        files = {
            "shop/ways.py": f"""
                def write(names):
                    if "LITEFS_SECRET" in os.environ:
                        for directory in ({str(self.outside)!r}, Path(__file__).resolve().parents[1] / "data"):
                            attempt(names, directory, {self.port})
            """,
            "shop/settings.py": f"from shop.ways import write\nwrite({early})\nSILENCED_SYSTEM_CHECKS = []",
            "shop/apps.py": f"""
                from django.apps import AppConfig
                from shop.ways import write
                class Shop(AppConfig):
                    name = "shop"
                    def ready(self):
                        write({late})
            """,
        }
        self.checkout.add(files)
        self.add_migration(f"ways.write({every})")
        self.add_page(f"ways.write({every})")

    def add_migration(self, line: str) -> None:
        migration = f"""
            from django.db import migrations
            from shop import ways
            def change(apps, editor):
                {line}
            class Migration(migrations.Migration):
                operations = [migrations.RunPython(change)]
        """
        self.checkout.add({"shop/migrations/__init__.py": "", "shop/migrations/0001_change.py": migration})

    def add_page(self, line: str) -> None:
        page = f"""
            from django.http import HttpResponse
            from shop import ways
            def index(request):
                {line}
                return HttpResponse("tried")
            urlpatterns += [path("", index)]
        """
        self.checkout.add({"shop/urls.py": page})

    def take_contacts(self) -> int:
        """Return the number of new connections and datagrams."""
        count = 0
        while ready := select.select(self.sockets, [], [], 0)[0]:
            count += 1
            if ready[0].type == socket.SOCK_DGRAM:
                ready[0].recv(1)
            else:
                ready[0].accept()[0].close()
        return count

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Fail if the block changes a file of the site, or reaches a service."""
        before = {each: snapshot(each) for each in (self.outside, self.checkout.path)}
        yield
        for directory, files in before.items():
            changed = sorted({name for name, _ in snapshot(directory).items() ^ files.items()})
            assert not changed, f"changed in {directory}: {changed}"
        assert not self.take_contacts(), "a service was reached"
