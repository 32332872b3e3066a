"""A project from "wagtail start", with its data, and with no change but the app."""

import json
import shutil
import sys
from importlib import metadata
from pathlib import Path

import pytest

from tests.system.deploy.machines import Machines, cached_wheels, run
from tests.system.deploy.project import DOMAIN, Project, request

CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}}
ON_THE_MACHINE = """
from django.core.cache import cache
image = Image.objects.get()
assert cache.add("a", 1)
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
def test_shown_images_are_readable_and_documents_private(project: Project, machines: Machines, debian: int) -> None:
    requirements = [f"{name}=={metadata.version(name)}" for name in ("django", "wagtail")]
    shutil.copytree(cached_wheels(*requirements, debian=debian), machines.wheels, dirs_exist_ok=True)
    site = Project(machines, "cms")
    run(
        "env",
        "-u",
        "DJANGO_SETTINGS_MODULE",
        Path(sys.executable).with_name("wagtail"),
        "start",
        "cms",
        cwd=machines.directory,
    )
    shutil.copytree(project.path / "litefs_deploy", site.path / "litefs_deploy")
    site.write("requirements.txt", "\n".join(requirements))
    site.append("cms/settings/base.py", 'INSTALLED_APPS += ["litefs_django"]')
    site.append("cms/settings/production.py", f"CACHES = {CACHES!r}")
    site.manage("migrate", "--verbosity=0")
    statuses = json.loads(site.manage("shell", f"--command={CONTENT}").splitlines()[-1])
    machines.set_hosts({DOMAIN: [1]})
    machines.preinstall()
    machines.boot(1)

    output = site.deploy(DOMAIN, "root@10.0.0.1", answers="y\n")
    assert "extend cms.settings.production" in output
    assert "Wagtail's full URLs lead to http://localhost, its default site" in output
    assert output.endswith("Healthy.\n")
    assert {url: request(machines, 1, url)[0] for url in statuses} == statuses
    urls = site.deploy("manage", "shell", f"--command={ON_THE_MACHINE}").splitlines()[-1].split()
    assert [request(machines, 1, url)[0] for url in urls] == [200, 200]
