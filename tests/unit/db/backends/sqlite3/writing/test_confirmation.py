"""The result of a commit whose node has lost the role. The node is a fake; faults/test_outcomes.py has real ones."""

import time
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from litefs_django.cluster.standby import outcomes
from litefs_django.db.backends.sqlite3.error_handling import CommitLost
from litefs_django.db.backends.sqlite3.role_tracking import Role
from litefs_django.db.backends.sqlite3.writing.confirmation import Commit, Confirmation
from litefs_django.exceptions import CommitOutcomeUnknown

GRANT_ID = 7


def unconfirmed_commit(run_path: Path, txid: int) -> Commit:
    file = Mock(alias="default", path=Path("db"), settings=Mock(run_path=run_path, forwarding_timeout=0.05))
    file.node_file.has_valid_lease.return_value = False
    role = Mock(database_file=file)
    role.received_file.has_received.return_value = False
    return Commit(role, grant=1, txid=txid, began=time.monotonic(), grant_id=GRANT_ID)


def test_the_next_primary_decides(tmp_path: Path) -> None:
    outcome = outcomes.GrantOutcome(compared=2, kept={"db": 5}, lost_after={"db": 5})
    (tmp_path / outcomes.NAME).write_bytes(msgspec.json.encode({GRANT_ID: outcome}))
    unconfirmed_commit(tmp_path, txid=5).wait_for_standby()
    with pytest.raises(CommitLost):
        unconfirmed_commit(tmp_path, txid=6).wait_for_standby()


def test_without_a_next_primary_the_outcome_is_unknown(tmp_path: Path) -> None:
    with pytest.raises(CommitOutcomeUnknown):
        unconfirmed_commit(tmp_path, txid=5).wait_for_standby()


def test_a_replaced_primary_acknowledges_nothing() -> None:
    """Without SYNCHRONOUS_MODE, no standby could refuse the commit."""
    role = Mock(database_file=Mock(alias="default"))
    role.refresh.return_value = Role.PRIMARY
    Confirmation(role, Mock()).confirm(time.monotonic(), has_changed_rows=True)
    role.refresh.return_value = Role.REPLICA
    with pytest.raises(CommitOutcomeUnknown):
        Confirmation(role, Mock()).confirm(time.monotonic(), has_changed_rows=True)
