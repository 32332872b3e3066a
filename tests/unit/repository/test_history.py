"""Each kind of wrong history is found, and nothing in a correct one."""

from dataclasses import replace

import pytest

from tests.support.endpoint import Reply
from tests.support.history import REPLICATION, Disturbance, find_stuck, find_wrong
from tests.support.visitor import Outcome, Visit, outcome_of

# A fault from 10 to 20, after which everything worked at 22.
DISTURBANCE = Disturbance(10.0, 22.0, losses=[(10.0, 14.0), (20.0, 24.0)], moments=[(10.0, 14.0), (20.0, 22.0)])
BEFORE, AT_FIRST, DURING, AFTER = 5.0, 11.0, 16.0, 30.0


def visit(number: int, began: float, **fields: object) -> Visit:
    """A write that makes the visitor's counter `number`."""
    done = Visit(
        f"anna-{number}",
        "node1",
        began,
        began + 0.1,
        Outcome.ACKNOWLEDGED,
        "node1",
        visitor="anna",
        kind="atomic",
        status=200,
        value=number,
        session=number,
    )
    return replace(done, **fields)


def read(number: int, began: float, **fields: object) -> Visit:
    return visit(number, began, name="read", kind="", **fields)


def refused(status: int | None, began: float) -> Visit:
    outcome = Outcome.REFUSED if status == 503 else Outcome.UNKNOWN
    return visit(2, began, outcome=outcome, status=status, value=0, session=0)


def kinds(*visits: Visit, rows: str = "anna-1", counter: int = 1) -> list[str]:
    """Judge these visits after a first write."""
    findings, _ = find_wrong([visit(1, BEFORE), *visits], rows.split(), {"anna": counter}, DISTURBANCE)
    return [finding.partition(":")[0] for finding in findings]


def test_correct_history() -> None:
    assert kinds(read(1, BEFORE + 1), refused(503, DURING), refused(504, DURING)) == []
    assert kinds(visit(2, DURING), read(2, AFTER), rows="anna-1 anna-2", counter=2) == []


def test_lost_write() -> None:
    assert kinds(visit(2, AFTER)) == ["lost without a failure"]
    assert kinds(visit(2, DURING)) == ["lost without a failure"]
    assert kinds(visit(2, DISTURBANCE.began - REPLICATION - 0.2)) == ["lost without a failure"]
    unreplicated = [visit(1, DISTURBANCE.began - REPLICATION), visit(2, AT_FIRST)]
    assert find_wrong(unreplicated, [], {}, DISTURBANCE) == ([], unreplicated)


def test_old_primary_acknowledges_after_the_new_one() -> None:
    new, rows = visit(2, AT_FIRST, by="node2"), "anna-1 anna-2"
    assert kinds(new, visit(3, new.ended + 0.05), rows=rows, counter=2) == ["acknowledged by an old primary"]
    assert kinds(new, visit(3, new.ended - 0.05), rows=rows, counter=2) == []


def test_refused_write_is_present() -> None:
    assert kinds(refused(503, DURING), rows="anna-1 anna-2", counter=2) == ["refused, but present"]
    assert kinds(refused(504, DURING), rows="anna-1 anna-2", counter=2) == []


def test_a_tag_changes_no_counter() -> None:
    tag = visit(2, AFTER, kind="tag", value=0, session=0)
    assert kinds(tag, rows="anna-1 anna-2") == []
    assert kinds(tag) == ["lost without a failure"]


def test_duplicate_write() -> None:
    assert kinds(rows="anna-1 anna-1", counter=2) == ["present 2 times"]


@pytest.mark.parametrize("repeated", [visit(2, DURING), refused(504, DURING)])
def test_no_fault_excuses_a_duplicate(repeated: Visit) -> None:
    assert kinds(repeated, rows="anna-1 anna-2 anna-2", counter=3) == ["present 2 times"]


def test_a_502_has_an_unknown_outcome() -> None:
    assert outcome_of(Reply(502, [], b"Bad Gateway")) is Outcome.UNKNOWN
    assert kinds(refused(502, DURING)) == ["unexpected 502"]


def test_counter_differs_from_the_rows() -> None:
    assert kinds(counter=2) == ["wrong counter"]
    assert kinds(counter=0) == ["wrong counter"]


def test_half_of_an_autocommit_write() -> None:
    half = replace(refused(500, AT_FIRST), kind="autocommit")
    assert kinds(half, rows="anna-1 anna-2") == []
    assert kinds(half, half, rows="anna-1", counter=4) == ["wrong counter"]


def test_savepoint_not_rolled_back() -> None:
    findings, _ = find_wrong([visit(1, BEFORE)], ["anna-1", "anna-1 rolled back"], {"anna": 2}, DISTURBANCE)
    assert findings[0] == "rolled back, but present: anna-1 rolled back"


def test_visitor_goes_back_in_time() -> None:
    assert kinds(read(0, BEFORE + 1)) == ["went back in time"]
    assert kinds(read(1, BEFORE + 1, session=0)) == ["went back in time"]
    assert kinds(read(0, DURING)) == []


def test_write_based_on_an_older_state() -> None:
    assert kinds(visit(2, AFTER, value=1), rows="anna-1 anna-2", counter=2) == ["went back in time"]


def test_wrong_order_of_writes() -> None:
    assert "committed after a later one" in kinds(visit(2, AFTER), rows="anna-2 anna-1", counter=2)


@pytest.mark.parametrize("status", [500, 503, 504, None])
def test_errors_without_a_fault(status: int | None) -> None:
    assert kinds(refused(status, AFTER)) == [f"{status or 'no answer'} without a fault"]


def test_errors_during_a_fault() -> None:
    assert kinds(refused(500, AT_FIRST)) == []
    assert kinds(refused(500, DURING)) == ["persistent 500"]
    assert kinds(refused(403, DURING)) == ["unexpected 403"]


def test_stuck_threads() -> None:
    threads = {"1/1": "node1", "1/2": "node1", "2/1": "node2"}
    answers = [read(1, AFTER, thread=thread) for thread in threads] + [visit(2, AFTER, thread="1/1")]
    assert find_stuck(threads, [*answers, visit(3, AFTER, thread="1/2")]) == []
    # One thread of the primary answers only reads, the other one nothing.
    assert find_stuck(threads, answers) == ["stuck thread: 1/2 of node1: no answer"]
    failed = replace(refused(500, AFTER), thread="2/1", error="TransactionManagementError")
    assert find_stuck({"2/1": "node2"}, [failed]) == ["stuck thread: 2/1 of node2: TransactionManagementError"]
