from typing import ClassVar

from django.contrib.auth.models import User
from django.db import models


class Article(models.Model):
    author = models.ForeignKey(User, models.CASCADE)
    title = models.CharField(max_length=100)
    text = models.TextField()
    comment_count = models.IntegerField(default=0)

    objects: ClassVar[models.Manager[Article]] = models.Manager()

    def __str__(self) -> str:
        return self.title


class Comment(models.Model):
    article = models.ForeignKey(Article, models.CASCADE)
    author = models.ForeignKey(User, models.CASCADE)
    text = models.TextField()
    created = models.DateTimeField(auto_now_add=True)

    objects: ClassVar[models.Manager[Comment]] = models.Manager()

    def __str__(self) -> str:
        return self.text


class Like(models.Model):
    article = models.ForeignKey(Article, models.CASCADE)
    token = models.CharField(max_length=32)

    objects: ClassVar[models.Manager[Like]] = models.Manager()

    def __str__(self) -> str:
        return self.token
