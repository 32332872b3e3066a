"""Migrations that fail, or that wait in the middle."""

from pathlib import Path

from tests.support.machine import ROOT

BROKEN = """
from django.db import migrations
class Migration(migrations.Migration):
    operations = [migrations.RunSQL("CREATE TABLE made (x)"), migrations.RunSQL("CREATE NONSENSE")]
"""
# A migration that waits for a file `go` in its directory, after it has created a table.
SLOW = """
import time
from pathlib import Path
from django.db import migrations, models, transaction
def stop(apps, schema_editor):
    Path(__file__).with_name("begun").touch()
    while not Path(__file__).with_name("go").exists():
        time.sleep(0.01)
def stop_after_commit(apps, schema_editor):
    transaction.on_commit(lambda: stop(apps, schema_editor))
class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel("Made", [("x", models.IntegerField(db_index=True))], options={"db_table": "made"}),
        migrations.RunPython(stop),
    ]
"""
NOT_ATOMIC = SLOW + "    atomic = False\n"
REPEATABLE = NOT_ATOMIC.replace("RunPython(stop)", "RunPython(stop, hints={'litefs_repeatable': True})")
# Django itself would record this one after `stop`, because it creates the index last.
AFTER_COMMIT = SLOW.replace("RunPython(stop)", "RunPython(stop_after_commit)")


def project(directory: Path, migration: str) -> dict[str, str]:
    """Return the environment of a project with this migration."""
    (directory / "changes").mkdir()
    (directory / "changes" / "__init__.py").touch()
    (directory / "changes" / "0001_initial.py").write_text(migration)
    settings = "from tests.support.project.settings import *\nMIGRATION_MODULES = {'cluster': 'changes'}"
    (directory / "project.py").write_text(settings)
    return {"DJANGO_SETTINGS_MODULE": "project", "PYTHONPATH": f"{ROOT}:{directory}"}
