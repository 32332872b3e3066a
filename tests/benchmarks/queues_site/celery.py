"""The Celery app of the site."""

from celery import Celery

app = Celery("queues_site")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
