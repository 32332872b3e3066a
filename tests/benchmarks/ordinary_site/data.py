"""`python -m tests.benchmarks.ordinary_site.data fill|read` prints the result of that function as JSON."""

import json
import sys
from typing import Any

import django
from django.apps import apps
from django.core.management import call_command
from django.db import connection
from django.db.models import Sum
from django.test import Client
from django.test.utils import CaptureQueriesContext

from tests.benchmarks.site_visitors import ARTICLES, COMMENTS, QUERIES, VISITORS


def _objects(model: str) -> Any:
    return apps.get_model(model).objects


def fill() -> list[str]:
    """Create the tables and their rows. Return a session key for each visitor."""
    call_command("migrate", verbosity=0)
    call_command("migrate", verbosity=0, run_syncdb=True)  # these tables refer to those of the migrations
    users, articles, comments = map(_objects, ("auth.User", "ordinary_site.Article", "ordinary_site.Comment"))
    authors = users.bulk_create(users.model(username=f"user{number}") for number in range(COMMENTS))
    created = articles.bulk_create(
        articles.model(author=authors[0], title=f"Article {number}", text="A sentence of the article. " * 100)
        for number in range(1, ARTICLES + 1)
    )
    comments.bulk_create(
        comments.model(article=article, author=author, text="A sentence of the comment. " * 10)
        for article in created
        for author in authors
    )
    if connection.vendor == "postgresql":
        connection.cursor().execute("ANALYZE")

    clients = [Client() for _ in range(VISITORS)]
    for client, user in zip(clients, authors[:VISITORS], strict=True):
        client.force_login(user)
    with CaptureQueriesContext(connection) as queries:
        clients[0].get("/articles/1/")
    assert len(queries) == QUERIES, queries.captured_queries
    return [client.cookies["sessionid"].value for client in clients]


def read() -> dict[str, Any]:
    """Return what the visitors have written."""
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute("SELECT sync_state FROM pg_stat_replication")
            assert cursor.fetchall() == [("sync",)], "PostgreSQL has no synchronous standby."
    new_comments = _objects("ordinary_site.Comment").filter(pk__gt=ARTICLES * COMMENTS)
    return {
        "comments": list(new_comments.values_list("text", flat=True)),
        "comment_count": _objects("ordinary_site.Article").aggregate(total=Sum("comment_count"))["total"],
        "likes": list(_objects("ordinary_site.Like").values_list("token", flat=True)),
    }


if __name__ == "__main__":
    django.setup()
    action = fill if sys.argv[1] == "fill" else read
    print(json.dumps(action()))
