"""`litefs_files unused` with databases that the site adds at run time."""

from pathlib import Path

import pytest

from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import MountError
from tests.support.connections import run_python
from tests.support.node import Node

TENANTS = """
from django.core.management import CommandError, call_command
from django.db import connections, models
from litefs_django.conf import site_conf
from litefs_django.files.models import MediaFile

class Invoice(models.Model):
    pdf = models.FileField()

    class Meta:
        app_label = MediaFile._meta.app_label

def in_tenant(name, *statements):
    tenant = connections["default"].copy("tenant")
    tenant.settings_dict["NAME"] = name
    for sql in statements:
        tenant.cursor().execute(sql.format(Invoice._meta.db_table))
    tenant.close()

def delete_unused():
    call_command("litefs_files", "unused", "--delete", verbosity=0)

def stored():
    return sorted(MediaFile.objects.values_list("name", flat=True))

with connections["default"].schema_editor() as editor:
    for model in MediaFile._meta.app_config.get_models():
        editor.create_model(model)
for name in ("a.pdf", "b.pdf", "unused.pdf"):
    MediaFile.objects.create(name=name, created="2020-01-01T00:00Z")
in_tenant("a.sqlite3", "CREATE TABLE {} (pdf)", "INSERT INTO {} VALUES ('a.pdf')")
in_tenant("b", "CREATE TABLE {} (old)", "INSERT INTO {} VALUES ('b.pdf')")
in_tenant("other.db", "CREATE TABLE other (x)")
in_tenant("deleted.db", "CREATE TABLE other (x)")
name = "deleted.db"
(site_conf.read().mount_path / name if site_conf.is_enabled() else site_conf.plain_file_path(name)).unlink()

try:
    delete_unused()
except CommandError as error:
    assert "/b, whose rows may refer to any file: no such column" in str(error), error
assert stored() == ["a.pdf", "b.pdf", "unused.pdf"]

in_tenant("b", "ALTER TABLE {} RENAME old TO pdf")
delete_unused()
assert stored() == ["a.pdf", "b.pdf"]
"""


@pytest.mark.parametrize("is_enabled", [True, False])
def test_rows_in_added_databases_keep_their_files(node: Node, tmp_path: Path, is_enabled: bool) -> None:
    node.django |= {"MORE_APPS": ["litefs_django.files"], "BASE_DIR": str(tmp_path)}
    if not is_enabled:
        node.litefs |= {"ENABLED": False, "MOUNT_PATH": "/nonexistent"}
    run_python(node, TENANTS)


def test_a_directory_without_litefs_is_not_taken_for_an_empty_mount(tmp_path: Path) -> None:
    with pytest.raises(MountError, match="not mounted"):
        LiteFSMount(tmp_path).database_names()
