"""The model of the benchmark `caches`."""

from django.db import models


class Article(models.Model):
    text = models.CharField(max_length=50)
    updated = models.DateTimeField(auto_now=True)

    def __str__(self) -> str:
        return self.text
