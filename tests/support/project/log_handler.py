"""A log in the database."""

import logging


class DatabaseHandler(logging.Handler):
    """Writes as the handler of django-db-logger does."""

    def emit(self, record: logging.LogRecord) -> None:
        # Django loads the models after it has configured logging.
        from tests.support.project.models import Author

        Author.objects.create(name=record.getMessage())
