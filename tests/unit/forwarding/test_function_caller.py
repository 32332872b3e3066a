"""A function with @runs_on_primary starts at most once, also if no view calls it."""

from unittest.mock import Mock

import pytest

from litefs_django.decorators import runs_on_primary
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.forwarding import function_caller
from tests.unit.forwarding.nodes import Site, answers, dies

charge = Mock(return_value=None)


@runs_on_primary
def pay() -> None:
    charge()


def test_an_unanswered_call_is_not_sent_to_the_next_primary(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(function_caller, "forwarding_problems", lambda settings: [])
    monkeypatch.setattr(function_caller.other_databases, "track_commits", lambda: None)
    site.script = [("web2", dies), ("web3", answers)]
    with pytest.raises(CommitOutcomeUnknown):
        pay()
    assert (charge.call_count, len(site.sent)) == (1, 1)
