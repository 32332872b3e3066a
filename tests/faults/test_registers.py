"""Porcupine accepts a correct history of registers, and rejects a lost write and a stale read."""

from tests.faults.registers import Operation, find_not_linearizable, to_lines


def operation(began: int, read: int, write: int | None = None, outcome: str = "ok", **fields: int) -> Operation:
    return Operation("r", 0, began, fields.get("ended", began + 1), outcome, read, write)


def is_linearizable(*operations: Operation) -> bool:
    return not find_not_linearizable(to_lines(operations))


FIRST, SECOND = operation(1, 0, 10), operation(3, 10, 20)


def test_correct_history() -> None:
    assert is_linearizable(FIRST, SECOND, operation(5, 20))


def test_lost_write() -> None:
    assert not is_linearizable(FIRST, SECOND, operation(5, 10, 30))


def test_stale_read() -> None:
    assert not is_linearizable(FIRST, SECOND, operation(5, 10))
    # The read began before the write had ended.
    assert is_linearizable(FIRST, SECOND, operation(4, 10))


def test_concurrent_writes() -> None:
    assert is_linearizable(operation(1, 20, 10, ended=9), operation(2, 0, 20, ended=9), operation(10, 10))
    assert not is_linearizable(operation(1, 0, 10, ended=9), operation(2, 0, 20, ended=9))


def test_failed_write_with_an_effect() -> None:
    failed = operation(3, 0, 20, "failed")
    assert is_linearizable(FIRST, failed, operation(5, 10))
    assert not is_linearizable(FIRST, failed, operation(5, 20))


def test_unknown_outcome() -> None:
    """The write may take effect at any later time, but only once, or never."""
    unknown = operation(3, 0, 20, "unknown")
    before, after = operation(5, 10, 30), operation(7, 20, 40)
    assert is_linearizable(FIRST, unknown, before)
    assert is_linearizable(FIRST, unknown, before, after)
    assert not is_linearizable(FIRST, unknown, before, after, operation(9, 40, 50), operation(11, 20, 60))
    assert not is_linearizable(FIRST, unknown, operation(1, 20, 30))


def test_read_of_a_write_that_was_lost_before_it_was_acknowledged() -> None:
    unknown = operation(3, 0, 20, "unknown")
    assert is_linearizable(FIRST, unknown, operation(5, 20), operation(7, 20))
    assert not is_linearizable(FIRST, unknown, operation(5, 20), operation(7, 10))
    assert not is_linearizable(FIRST, unknown, operation(5, 20, 30), operation(7, 10))
