"""Numbers that the demonstration writes."""

from django.db import models


class Number(models.Model):
    # Not unique, so that a write that is saved twice would show.
    value = models.PositiveBigIntegerField()

    def __str__(self) -> str:
        return str(self.value)
