"""The tables of DatabaseStorage."""

from typing import Any

from django.db import models
from django.utils.timezone import now


class MediaFile(models.Model):
    """A file. It gets its name, and is visible, once all its chunks are saved."""

    name = models.CharField(max_length=255, unique=True, null=True, blank=True)
    size = models.BigIntegerField(default=0)  # bytes
    created = models.DateTimeField(default=now)

    def __str__(self) -> str:
        return self.name or "(incomplete)"

    def delete(self, *args: Any, **kwargs: Any) -> tuple[int, dict[str, int]]:
        """Delete the chunks of a large file one by one: other writers wait during each transaction."""
        others = list(self.chunks.values_list("pk", flat=True)[1:])
        if others:
            MediaFile.objects.filter(pk=self.pk).update(name=None)
        for chunk in others:
            self.chunks.filter(pk=chunk).delete()
        return super().delete(*args, **kwargs)


class Chunk(models.Model):
    file = models.ForeignKey(MediaFile, on_delete=models.CASCADE, related_name="chunks", db_index=False)
    start = models.BigIntegerField()  # offset of the first byte
    content = models.BinaryField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["file", "start"], name="litefs_files_chunk_start")]

    def __str__(self) -> str:
        return f"{self.file_id} from byte {self.start}"
