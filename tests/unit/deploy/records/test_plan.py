import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.deploy.records import plan
from litefs_django.deploy.records.plan import Record, Verdict

FORMER, DOWN, UNSURE, PASSING, STEADY = Verdict
A, B, C, A6, B6 = ADDRESSES = ("192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1", "2001:db8::2")
FOREIGN = "198.51.100.1"


def as_records(addresses: set[str]) -> list[Record]:
    return [Record(plan.type_of(address), address) for address in sorted(addresses)]


def after(listed: set[str], verdicts: plan.Verdicts) -> set[str]:
    added = listed | {record.address for record in plan.additions(as_records(listed), verdicts)}
    return added - {record.address for record in plan.removals(as_records(added), verdicts)}


@pytest.mark.parametrize(
    ("listed", "verdicts", "expected"),
    [
        ({A, B}, {A: STEADY, B: DOWN}, {A}),
        ({A, B}, {A: STEADY, B: UNSURE}, {A, B}),
        ({A, B}, {A: PASSING, B: FORMER}, {A}),
        ({A}, {A: STEADY, B: PASSING}, {A}),
        ({A}, {A: STEADY, B: STEADY, B6: STEADY}, {A, B, B6}),
        ({A}, {A: DOWN, B: PASSING, B6: PASSING}, {B}),
        ({A, B}, {A: DOWN, B: DOWN}, {A, B}),
        ({A, B}, {A: DOWN, B: UNSURE}, {A, B}),
        ({A, FOREIGN}, {A: DOWN}, {A, FOREIGN}),
        ({A, B, FOREIGN}, {A: DOWN, B: STEADY}, {B, FOREIGN}),
        ({A, A6, B}, {A: DOWN, A6: DOWN, B: STEADY}, {B}),
        ({A, A6}, {A: DOWN, A6: STEADY}, {A, A6}),
        ({A, A6}, {A: FORMER, A6: STEADY}, {A6}),
    ],
)
def test_changes(listed: set[str], verdicts: plan.Verdicts, expected: set[str]) -> None:
    assert after(listed, verdicts) == expected


@given(
    st.sets(st.sampled_from([*ADDRESSES, FOREIGN])),
    st.dictionaries(st.sampled_from(ADDRESSES), st.sampled_from(Verdict)),
)
def test_any_state(listed: set[str], verdicts: plan.Verdicts) -> None:
    result = after(listed, verdicts)
    assert result - set(verdicts) == listed - set(verdicts)
    assert all(verdicts[address] >= PASSING for address in result - listed)
    assert all(verdicts[address] <= DOWN for address in listed - result)
    assert listed <= result or any(verdicts.get(address, DOWN) >= PASSING for address in result)
    assert after(result, verdicts) == result


def test_spelling_of_the_provider() -> None:
    records = [Record("A", A), Record("AAAA", "2001:0DB8:0:0:0:0:0:1")]
    assert plan.additions(records, {A: STEADY, A6: STEADY}) == []
    assert plan.removals(records, {A: STEADY, A6: DOWN}) == records[1:]


@pytest.mark.parametrize(
    ("views", "expected"),
    [
        ({"a": {A: STEADY}, "b": {A: DOWN}, "c": {A: DOWN}}, DOWN),
        ({"a": {A: DOWN}, "b": {A: DOWN}, "c": {A: STEADY}}, STEADY),
        ({"a": {A: STEADY}, "b": {A: DOWN}, "c": {}}, DOWN),
        ({"a": {A: STEADY}, "b": {}}, STEADY),
        ({"a": {}}, UNSURE),
    ],
)
def test_other_machines_decide(views: dict[str, plan.Verdicts], expected: Verdict) -> None:
    assert plan.combine({"a": [A]}, views) == {A: expected}


def test_two_machines_blame_each_other() -> None:
    views = {"a": {A: STEADY, B: DOWN}, "b": {A: DOWN, B: STEADY}}
    combined = plan.combine({"a": [A], "b": [B]}, views)
    assert combined == {A: DOWN, B: DOWN}
    assert plan.break_tie(combined, views, "b") == views["b"]
    assert plan.break_tie(combined, views | {"c": combined}, "b") == combined


def test_unsettled() -> None:
    verdicts = {A: PASSING, B: STEADY, C: UNSURE, A6: FORMER, B6: FORMER}
    assert plan.unsettled(as_records({A, C, A6}), verdicts) == [B, C, A6]
