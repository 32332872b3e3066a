"""Messages of the board."""

from pathlib import PurePosixPath
from typing import Any

from django.conf import settings
from django.db import models, transaction
from django.db.models.signals import post_delete
from django.dispatch import receiver

from board.uploads import validate_size
from litefs_django.files.names import image_type, unique_name


class Message(models.Model):
    """A user's message with an optional attachment, newest first."""

    author = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE, related_name="messages")
    text = models.TextField(max_length=1000)
    attachment = models.FileField(
        "picture or file",
        upload_to=unique_name,
        blank=True,
        default="",
        # During a deploy the previous release, which lacks this field, still inserts rows.
        db_default="",
        max_length=200,
        validators=[validate_size],
    )
    created = models.DateTimeField(auto_now_add=True, db_index=True)

    class Meta:
        ordering = ["-created", "-pk"]

    def __str__(self) -> str:
        return self.text if len(self.text) <= 60 else f"{self.text[:59]}…"

    def save(self, *args: Any, **kwargs: Any) -> None:
        """Save the message and its file, and delete a replaced file, in one transaction."""
        with transaction.atomic():
            old_name = Message.objects.filter(pk=self.pk).values_list("attachment", flat=True).first()
            super().save(*args, **kwargs)
            if old_name and old_name != self.attachment.name:
                self.attachment.storage.delete(old_name)

    @property
    def has_picture(self) -> bool:
        return image_type(self.attachment.name) is not None

    @property
    def filename(self) -> str:
        """The attachment's name without its unique directory."""
        return PurePosixPath(self.attachment.name).name


@receiver(post_delete, sender=Message)
def delete_attachment(instance: Message, **kwargs: object) -> None:
    """Delete the file with its message. The admin and the deletion of a user do not call `Message.delete`."""
    if instance.attachment:
        instance.attachment.storage.delete(instance.attachment.name)
