"""`split_script` compared with SQLite's own sqlite3_complete()."""

import sqlite3
import time
from collections.abc import Iterator

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from litefs_django.db.backends.sqlite3.sql_parser import is_empty, split_script
from tests.support.verdicts import check_duration

WORDS = [*";;;;'\"`[]x", "--", "/*", "*/", "CREATE", "create", "TEMP", "TEMPORARY", "TRIGGER", "BEGIN", "END", "end"]
WORDS += ["END_", "EXPLAIN", "QUERY", "PLAN"]
TRIGGER = "CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b"


def complete_statements(script: str) -> Iterator[str]:
    """Yield the statements, in quadratic time."""
    begin = 0
    for end in range(1, len(script) + 1):
        if script[end - 1] == ";" and sqlite3.complete_statement(script[begin:end]):
            yield script[begin:end]
            begin = end
    yield script[begin:]


@given(
    st.sampled_from(["", f"{TRIGGER};", f"SELECT 1; {TRIGGER};"]),
    st.lists(st.tuples(st.sampled_from(WORDS), st.sampled_from(["", " ", "\n"])), max_size=12),
)
@example(f"{TRIGGER}; SELECT CASE WHEN 1 THEN 2 END; /* ; */ END -- ;\n;", [("x", "")])
def test_statements_end_where_sqlite_ends_them(beginning: str, words: list[tuple[str, str]]) -> None:
    script = beginning + "".join(word + blank for word, blank in words)
    expected = [statement.strip() for statement in complete_statements(script) if not is_empty(statement)]
    assert [statement.strip() for statement in split_script(script)] == expected


@pytest.mark.parametrize(
    ("script", "count"),
    [
        (f"INSERT INTO t VALUES ('{'a;b' * 300_000}');", 1),
        (f"/*{'a;b' * 300_000}*/ SELECT 1;", 1),
        ("-- it's;\n" * 100_000 + "SELECT 1", 1),
        (";" * 1_000_000, 0),
        ("SELECT 1;" * 100_000, 100_000),
        (f"{TRIGGER}{'; DELETE FROM b' * 60_000}; END;", 1),
    ],
    ids=["text", "comment", "line-comments", "semicolons", "statements", "trigger"],
)
def test_a_long_script_is_split_in_linear_time(script: str, count: int) -> None:
    started = time.thread_time()
    assert sum(1 for _ in split_script(script)) == count
    check_duration(time.thread_time() - started, below=2)
