"""A project from "wagtail start", with its data, on a bare Debian 12 that later becomes Debian 13."""

import json
import shutil
import sys
from importlib import metadata
from pathlib import Path

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import (
    SYSTEM,
    Machines,
    cached_wheels,
    debian_mirror,
    run,
)
from tests.system.deploy.project import DOMAIN, SETTINGS, Project, request
from tests.system.deploy.story import tell

CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}}
ON_THE_MACHINE = """
from django.core.cache import cache
image = Image.objects.get()
cache.set("a", 1)
assert cache.get("a") == 1
assert open(image.file.path, "rb").read() == image.file.open().read()
print(image.get_rendition("width-10").url, image.get_rendition("width-5").url)
"""
CONTENT = """
import json
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from wagtail.images.tests.utils import get_test_image_file

members = Collection.get_first_root_node().add_child(name="Members")
CollectionViewRestriction.objects.create(collection=members, restriction_type="login")
private = Document.objects.create(title="a", file=ContentFile(b"private", "a.txt"), collection=members)
public = Document.objects.create(title="b", file=ContentFile(b"public", "b.txt"))
image = Image.objects.create(title="c", file=get_test_image_file())
beside_images = default_storage.url(default_storage.save("images/passport.png", ContentFile(b"private")))
unsigned = [private.file.url, image.file.url, image.get_rendition("width-10").url, beside_images]
print(json.dumps({public.url: 200, private.url: 302} | dict.fromkeys(unsigned, 403)))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("debian", [12])
def test_wagtail(project: Project, machines: Machines) -> None:
    site = Project(machines, "cms")
    wagtail = Path(sys.executable).with_name("wagtail")
    run("env", "-u", "DJANGO_SETTINGS_MODULE", wagtail, "start", "cms", cwd=machines.directory)
    shutil.copytree(project.path / "litefs_deploy", site.path / "litefs_deploy")
    tell(site, deploy_images_and_documents, upgrade_debian)


def deploy_images_and_documents(site: Project, machines: Machines) -> None:
    """Images that the site shows are readable, and documents stay private."""
    requirements = [f"{name}=={metadata.version(name)}" for name in ("django", "wagtail")]
    shutil.copytree(cached_wheels(*requirements, debian=13), machines.wheels, dirs_exist_ok=True)
    site.write("requirements.txt", "\n".join(requirements))
    site.append("cms/settings/base.py", 'INSTALLED_APPS += ["litefs_django"]')
    site.append("cms/settings/production.py", f"CACHES = {CACHES!r}")
    site.manage("migrate", "--verbosity=0")
    statuses = json.loads(site.manage("shell", f"--command={CONTENT}").splitlines()[-1])
    machines.set_hosts({DOMAIN: [1]})
    machines.builders.clear()
    machines.boot(1)

    output = site.deploy_healthy(DOMAIN, "admin@10.0.0.1", answers="y\n")
    assert "cms.settings.production" in (site.path / SETTINGS).read_text()
    assert "Wagtail's full URLs lead to http://localhost, its default site" in output
    assert {url: request(machines, 1, url)[0] for url in statuses} == statuses
    check_the_images(site, machines)


def check_the_images(site: Project, machines: Machines) -> None:
    urls = site.deploy("manage", "shell", f"--command={ON_THE_MACHINE}").splitlines()[-1].split()
    assert [request(machines, 1, url)[0] for url in urls] == [200, 200]


def upgrade_debian(site: Project, machines: Machines) -> None:
    """The site has its own Python, so it needs no deploy."""
    packages = ("python3-venv", "curl", "caddy", "?priority(required)", "?priority(important)", *SYSTEM)
    shutil.copytree(debian_mirror("python", *packages, debian=13), machines.wheels / "13")
    machines.run(1, "echo 'deb [trusted=yes] file:/mirror/wheels/13 ./' > /etc/apt/sources.list; apt-get update")
    machines.run(1, "DEBIAN_FRONTEND=noninteractive apt-get full-upgrade --yes -o Dpkg::Options::=--force-confold")
    machines.run(1, "systemctl restart litefs-site")
    wait_until(lambda: request(machines, 1)[0] == 200, "it serves without a deploy")
    check_the_images(site, machines)
    site.deploy_healthy()
