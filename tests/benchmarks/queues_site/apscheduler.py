"""Jobs that run once, as soon as possible."""

from functools import cache

from apscheduler.schedulers.background import BackgroundScheduler
from django_apscheduler.jobstores import DjangoJobStore


@cache
def _scheduler() -> BackgroundScheduler:
    """Return a scheduler that only stores jobs."""
    scheduler = BackgroundScheduler()
    scheduler.add_jobstore(DjangoJobStore())
    scheduler.start(paused=True)
    return scheduler


def add_job(name: str) -> None:
    _scheduler().add_job("tests.benchmarks.queues_site.tasks:work", args=[name], misfire_grace_time=None)
