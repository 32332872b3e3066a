"""Runs the jobs of APScheduler."""

import signal

from apscheduler.schedulers.blocking import BlockingScheduler
from django.core.management.base import BaseCommand
from django_apscheduler.jobstores import DjangoJobStore


class Command(BaseCommand):
    def handle(self, **options: object) -> None:
        scheduler = BlockingScheduler()
        scheduler.add_jobstore(DjangoJobStore())
        scheduler.add_jobstore("memory", "memory")
        # The scheduler reads the store only when one of its own jobs is due.
        scheduler.add_job(int, "interval", seconds=0.5, jobstore="memory")
        signal.signal(signal.SIGTERM, lambda *arguments: scheduler.shutdown())
        scheduler.start()
