"""A hook is skipped only if it is the same call."""

from __future__ import annotations

from collections.abc import Callable
from email import message_from_string
from functools import partial
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.core.mail import EmailMessage
from django.utils.functional import SimpleLazyObject
from litefs_django.db.side_effects import MAX_EFFECTS, SideEffects, describe_call, describe_mail


def hooks(value: object) -> list[Callable[[], object]]:
    return [lambda: print(value), partial(print, value), partial(print, end=value), lambda bound=value: bound]  # type: ignore[misc]


def test_other_values_make_another_call() -> None:
    values = ["code A", "code B", 1, (1, 2), Group(pk=1), Group(pk=2)]
    for code in "AB":
        values += [{"context": {"code": code}}, {code}, EmailMessage(body=code), partial(print, code)]
    descriptions = [describe_call(hook) for value in values for hook in hooks(value)]
    assert len(set(descriptions)) == len(descriptions)
    assert describe_call(Group(pk=1).delete) != describe_call(Group(pk=2).delete)
    assert describe_call(lambda: min(1, 2)) != describe_call(lambda: max(1, 2))


def test_values_of_one_attempt_do_not_count() -> None:
    for first, second in [(object(), object()), (0.1, 0.2), (SimpleLazyObject(lambda: 1 / 0), SimpleLazyObject(list))]:
        assert list(map(describe_call, hooks(first))) == list(map(describe_call, hooks(second)))


def test_the_next_node_skips_each_effect_as_often_as_it_was_done() -> None:
    first = SideEffects()
    for name in ("mail", "mail", "hook"):
        first.add(name)
    second = SideEffects(str(first))
    second.begin_attempt()
    assert [second.skip(name) for name in ("mail", "other", "mail", "mail", "hook")] == [True, False, True, False, True]
    assert not second.prevents_forwarding
    for number in range(MAX_EFFECTS):
        second.add(str(number))
    assert second.prevents_forwarding
    redirected = SideEffects(str(first))
    redirected.can_travel = False
    assert redirected.prevents_forwarding


@pytest.mark.parametrize("make", [EmailMessage, message_from_string])
def test_an_attached_mail_is_described_by_its_content(make: Callable[[str], Any]) -> None:
    mails = [EmailMessage(attachments=[("a.eml", make(text), "message/rfc822")]) for text in "AAB"]
    first, same, other = map(describe_mail, mails)
    assert first == same != other
