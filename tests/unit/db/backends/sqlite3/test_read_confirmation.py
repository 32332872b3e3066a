"""Without a standby, the role is the only confirmation. The node is a fake, so it can lose the role at this point."""

from unittest.mock import Mock

from litefs_django.db.backends.sqlite3.read_confirmation import ReadConfirmation


def test_a_lost_role_without_a_standby() -> None:
    file = Mock(settings=Mock(has_fixed_primary=False))
    file.received_file().grant.return_value = 0
    confirmation = ReadConfirmation(file)
    assert confirmation.find_doubt() == ""
    file.is_primary.return_value = False
    assert confirmation.find_doubt() == "this node has lost the primary role"
