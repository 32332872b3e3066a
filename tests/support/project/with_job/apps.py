"""An app that starts a thread in ready(), which works off the rows that are due."""

import os
import threading
import time

from django.apps import AppConfig
from django.conf import settings
from django.db import connection


def _work() -> None:
    from tests.support.project.models import Author

    while True:
        time.sleep(0.05)
        # The tests create the tables after the start.
        if not os.path.exists("job-is-on"):
            connection.close()
            continue
        for author in list(Author.objects.filter(name__startswith="due ")):
            os.write(1, f"the job sends {author.name}\n".encode())
            Author.objects.filter(pk=author.pk).update(name=f"{author.name[4:]} by {settings.LITEFS['NODE']}")


class JobConfig(AppConfig):
    name = "tests.support.project.with_job"

    def ready(self) -> None:
        threading.Thread(target=_work, daemon=True).start()
