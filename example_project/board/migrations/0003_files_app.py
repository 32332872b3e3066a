"""Copy the uploaded files to the app litefs_django.files."""

from typing import Any

from django.db import migrations


def copy_files(apps: Any, schema_editor: Any) -> None:
    MediaFile = apps.get_model("litefs_files", "MediaFile")
    for old in apps.get_model("board", "StoredFile").objects.iterator(chunk_size=10):
        file = MediaFile.objects.create(name=old.name, size=len(old.content))
        file.chunks.create(start=0, content=old.content)


class Migration(migrations.Migration):
    dependencies = [("board", "0002_attachments"), ("litefs_files", "0001_initial")]

    operations = [
        migrations.RunPython(copy_files),
        # The table stays: during a deploy, the previous release still uses it.
        migrations.SeparateDatabaseAndState(state_operations=[migrations.DeleteModel("StoredFile")]),
    ]
