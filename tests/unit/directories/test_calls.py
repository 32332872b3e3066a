from types import SimpleNamespace

import pytest

from litefs_django.directories import calls, database
from litefs_django.directories.store import Store
from tests.unit.directories.conftest import content_of


def test_a_repeated_call_needs_no_space(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """ENOSPC means that nothing was saved. The free space is faked, because it has to end between two attempts."""

    def store_file(call: str) -> None:
        calls.apply(call, store.name, "store", [f"/{call}", call, 1, 0o100644, 0, None], b"x")

    store_file("first")
    monkeypatch.setattr(calls, "free_space", lambda path: 0)
    monkeypatch.setattr(database, "is_on_litefs", lambda: True)
    with database.connected() as connection:
        connection.database_file = SimpleNamespace(last_txid=lambda: 1)
    store_file("first")
    with pytest.raises(OSError, match="No space left"):
        store_file("second")
    assert [content_of(store, path) for path in ("/first", "/second")] == [b"x", None]
