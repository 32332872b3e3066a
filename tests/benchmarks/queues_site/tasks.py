"""The task, and `enqueue`, which starts it with the queue of the settings."""

import os
import time
from typing import Any
from uuid import uuid4

from django.contrib.auth.models import Group

QUEUE = os.environ["LITEFS_BENCH_QUEUE"].removesuffix(", defaults")
register: Any

if QUEUE == "django-tasks-db":
    from django import tasks

    register = tasks.task
elif QUEUE == "Huey":
    from huey.contrib.djhuey import db_task

    register = db_task()
elif QUEUE == "Celery":
    from tests.benchmarks.queues_site.celery import app

    register = app.task
else:
    register = staticmethod


@register
def work(name: str) -> None:
    os.write(1, b"task begins\n")
    time.sleep(0.15)
    Group.objects.create(name=f"{name}:{uuid4()}")


def enqueue(name: str) -> None:
    if QUEUE == "django-tasks-db":
        work.enqueue(name)
    elif QUEUE == "Huey":
        work(name)
    elif QUEUE == "Celery":
        work.delay_on_commit(name)
    elif QUEUE == "django-q2":
        from django_q.tasks import async_task

        async_task(f"{__name__}.work", name)
    else:
        from tests.benchmarks.queues_site.apscheduler import add_job

        add_job(name)
