"""The files and commands of docs/howto/containers.md, with a real Docker."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest

from litefs_django.deploy.packing.own_package import WHEEL_NAME, make_wheel
from tests.support.machine import ROOT, built_once, conda_package, litefs, wait_until
from tests.support.markdown import code_after
from tests.support.messages import ALL_MIGRATED, IN_USE, TAKES_ROLE
from tests.support.python_builds import VERSIONS, archive
from tests.system.deploy.cache import built_today
from tests.system.deploy.machines import COMPUTER, Machines, debian_mirror, run
from tests.system.deploy.project import Project
from tests.system.deploy.story import tell

pytestmark = pytest.mark.exhaustive

PAGE = (ROOT / "docs/howto/containers.md").read_text()
MIRROR = f"http://{COMPUTER}:8080"
MIGRATION = """
from django.db import migrations
class Migration(migrations.Migration):
    dependencies = [("board", "0003_files_app")]
    operations = [migrations.RunSQL("CREATE TABLE added (id integer)")]
"""
SETTINGS = """
import os
SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS, ROOT_URLCONF, urlpatterns = ["*"], "mysite.settings", []
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "django.contrib.staticfiles", "litefs_django"]
MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware", "whitenoise.middleware.WhiteNoiseMiddleware"]
STATIC_URL, STATIC_ROOT, STATICFILES_DIRS = "static/", "staticfiles", ["static"]
DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
LITEFS = {"LEADER_ELECTION": "raft", "NODE": os.environ.get("NODE"), "SECRET": os.environ.get("LITEFS_SECRET")}
LITEFS["NODES"] = {"web1": {"ADDRESS": "10.0.0.1"}}
if "UNBOUND" not in os.environ:
    LITEFS["BIND_ADDRESS"] = "0.0.0.0"
if "CLUSTER" in os.environ:
    LITEFS["NODES"] = {
        f"web{n}": {"ADDRESS": "10.0.0.1", "RELAY_PORT": 20210 + n, "URL": f"http://10.0.0.1:800{n}"} for n in (1, 2, 3)
    }
"""


def commands(after: str) -> str:
    """Return the block of commands that follows this text on the page."""
    return code_after(PAGE, f"{after}:")


def python_image(target: Path) -> None:
    """Write a stand-in for python:3.14-slim. It has Debian 13, and a Python whose pip uses the mirror."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        root = Path(directory) / "root"
        keyring = "--keyring=/usr/share/keyrings/debian-archive-keyring.gpg"
        # The containers reach no Debian mirror, so the image has the packages that the Dockerfile installs.
        packages = "--include=fuse3,git,netbase,tzdata,tzdata-legacy,ca-certificates"
        run("mmdebstrap", "--variant=minbase", packages, keyring, "trixie", root)
        (root / "etc/apt/sources.list").write_text("")
        run("tar", "--extract", f"--file={archive(VERSIONS['3.14'])}", f"--directory={root}/opt")
        run("chroot", root, "/opt/python/bin/python3", "-m", "venv", "/usr/local")
        pip = f"[global]\nno-index = true\nfind-links = {MIRROR}/\ntrusted-host = {COMPUTER}\n"
        (root / "etc/pip.conf").write_text(pip)
        run("tar", "--create", f"--file={target}", f"--directory={root}", ".")


def download_wheels(directory: Path) -> None:
    own = [each.partition(";")[0] for each in metadata.requires("litefs-django") or ()]
    pip = [sys.executable, "-m", "pip", "--quiet"]
    limited = os.environ | {"PIP_BUILD_CONSTRAINT": str(ROOT / "tests/build-constraints.txt")}
    run(*pip, "wheel", f"--wheel-dir={directory}", "pysyncobj", env=limited)
    platforms = [f"--platform=manylinux{each}_x86_64" for each in ("2014", "_2_17", "_2_28", "_2_34")]
    options = [f"--dest={directory}", f"--find-links={directory}", "--only-binary=:all:"]
    run(*pip, "download", *options, *platforms, *own, "gunicorn", "setuptools", "setuptools-scm", "whitenoise")


@pytest.fixture
def docker(can_boot: None) -> Iterator[Machines]:
    """Machine 1, with Docker and Compose."""
    packages = debian_mirror("docker", "curl", "docker.io", "iptables", "openssl")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory, Machines(Path(directory), packages) as machines:
        mirror = machines.wheels
        wheels = built_today("docker", metadata.requires("litefs-django"), download_wheels)
        shutil.copytree(wheels, mirror, dirs_exist_ok=True)
        (mirror / "go").symlink_to(Path(run("go", "env", "GOMODCACHE").strip(), "cache", "download"))
        (mirror / "python.tar").symlink_to(built_once("python-3.14-slim.tar", python_image))
        (mirror / "compose").symlink_to(conda_package("docker-compose=2") / "docker-compose")
        machines.start_on_computer([sys.executable, "-m", "http.server", "-b", COMPUTER, "-d", mirror, "8080"], "log")
        machines.boot(1)
        variables = f"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin GOPROXY={MIRROR}/go"
        machines.run(
            1,
            f"""apt-get update; apt-get install -y curl docker.io iptables openssl
            curl -sf {MIRROR}/compose | install -D /dev/stdin /usr/local/lib/docker/cli-plugins/docker-compose
            curl -sf {MIRROR}/python.tar | docker import -c 'ENV {variables}' - python:3.14-slim""",
        )
        yield machines
        print(machines.ssh(1, "docker ps -a; for id in $(docker ps -aq); do docker logs --tail 25 $id; done").stdout)


def test_containers(docker: Machines) -> None:
    tell(Project(docker), update_a_cluster_with_compose, run_single_containers)


def update_a_cluster_with_compose(project: Project, docker: Machines) -> None:
    names = run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=ROOT).splitlines()
    files = [name for name in names if (ROOT / name).exists() and not name.startswith(("tests", "docs"))]
    with subprocess.Popen(["tar", "--create", *files], cwd=ROOT, stdout=subprocess.PIPE) as tar:
        docker.run(1, "mkdir /checkout; tar --extract --directory /checkout", stdin=tar.stdout)
    docker.run(1, f"cd /checkout\n{commands('8002 and 8003')}")
    compose = "cd /checkout/example_project/deploy\n"
    docker.run(1, "cat > /checkout/example_project/board/migrations/0004_added.py", input=MIGRATION)
    ask = "for n in 1 2 3; do curl -so /dev/null -w '%{http_code} ' localhost:800$n || true; done"
    watch = f"while [ ! -e /done ]; do {ask}; echo; sleep 0.2; done"
    docker.run(1, f"{compose}({watch}) > /statuses & trap 'touch /done' EXIT\n{commands('one node after the other')}")
    rounds = [line.split() for line in docker.run(1, "cat /statuses").splitlines()[:-1]]
    print(f"{len(rounds)} rounds of requests to all nodes, with the statuses {set(sum(rounds, []))}")  # noqa: RUF017
    assert all(statuses.count("200") >= 2 and set(statuses) <= {"200", "000"} for statuses in rounds)
    assert TAKES_ROLE in docker.run(1, f"{compose}docker compose logs web1")
    manage = f"{compose}docker compose exec -T web3 python manage.py"
    assert ALL_MIGRATED in docker.run(1, f"{manage} litefs_migrate --check")
    assert "[X] 0004_added" in docker.run(1, f"{manage} showmigrations board")
    wait_until(lambda: docker.ssh(1, f"{manage} litefs_status").returncode == 0, "the cluster is healthy")
    docker.run(1, f"{compose}docker compose down")


def run_single_containers(project: Project, docker: Machines) -> None:
    (docker.wheels / "own").mkdir()  # pip does not find it there by its name
    (docker.wheels / "own" / WHEEL_NAME).write_bytes(make_wheel())
    (docker.wheels / "litefs").symlink_to(litefs())
    # A stand-in for LiteFS's image, which has the program at this path.
    download = f"curl -sf {MIRROR}/litefs | install -D /dev/stdin /image/usr/local/bin/litefs"
    docker.run(1, f"{download}; tar --create --directory /image . | docker import - flyio/litefs:0.5.14")
    for name, text in {
        "Dockerfile": (ROOT / "docs/howto/containers/Dockerfile").read_text(),
        "requirements.txt": commands("as `URL`").replace("git+URL", f"{MIRROR}/own/{WHEEL_NAME}"),
        "static/site.css": "body {}",
        "manage.py": "import os, django.core.management as m\n"
        "os.environ['DJANGO_SETTINGS_MODULE'] = 'mysite.settings'; m.execute_from_command_line()",
        "mysite/settings.py": SETTINGS,
        "mysite/wsgi.py": "import os, whitenoise, django.core.wsgi as w\n"
        "os.environ['DJANGO_SETTINGS_MODULE'] = 'mysite.settings'; application = w.get_wsgi_application()",
    }.items():
        docker.run(1, f"install -D /dev/stdin /site/{name}", input=text)
    docker.run(1, "docker build --tag mysite /site")
    start = f"export SECRET_KEY=key LITEFS_SECRET={'x' * 32}\n{commands('to stop')}"

    def wait_until_healthy(*names: str) -> None:
        health = f"docker inspect --format '{{{{.State.Health.Status}}}}' {' '.join(names)}"
        wait_until(lambda: set(docker.ssh(1, health).stdout.split()) == {"healthy"}, "they are healthy")

    def wait_for_log(name: str, text: str) -> None:
        wait_until(lambda: text in docker.run(1, f"docker logs {name}"), text)

    docker.run(1, start)
    wait_until_healthy("mysite")
    assert docker.run(1, "curl -sf 10.0.0.1:8000/static/site.css") == "body {}"
    assert "on no volume" not in docker.run(1, "docker logs mysite")
    docker.cut_power(1)
    docker.boot(1)
    wait_until(lambda: docker.ssh(1, "curl -sf 10.0.0.1:8000/litefs/primary").returncode == 0, "it is back")
    docker.run(1, "docker rm --force mysite")

    def in_cluster(name: str, number: int) -> str:
        ports = f"--env CLUSTER=1 --publish 800{number}:8000 --publish 2021{number}:2021{number}"
        renamed = start.replace("--name mysite", f"--name {name}").replace("web1", f"web{number}")
        return re.sub("--publish.*:20204", ports, renamed.replace("litefs:/", f"litefs{number}:/"))

    for number in (1, 2, 3):
        docker.run(1, in_cluster(f"old{number}", number))
    wait_until_healthy("old1", "old2", "old3")

    # Beside the old container, as Kamal and Coolify do it by default; then after it.
    docker.run(1, re.sub(r"--publish \S+", "", in_cluster("beside", 1)))
    wait_for_log("beside", f"{IN_USE}. Stop it first, also if it runs in a container")
    docker.run(1, f"docker rm --force beside; docker stop old1\n{in_cluster('new1', 1)}")
    wait_until_healthy("new1", "old2", "old3")

    docker.run(1, start.replace("--volume litefs:/var/lib/litefs", "--env UNBOUND=1"))
    wait_for_log("mysite", "'/var/lib/litefs' is on no volume")
    wait_for_log("mysite", 'set LITEFS["BIND_ADDRESS"]')
