"""Errors of a change of the data, with mocks in place of the machines."""

from unittest.mock import MagicMock, Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.rollout import data_change


@pytest.mark.parametrize("was_pinned", [False, True])
def test_the_primary_dies_before_the_call(was_pinned: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    primary, cancel = Mock(), Mock()
    cluster = Mock(machines=[primary], primary=None, positions=lambda machine: {})
    monkeypatch.setattr(data_change, "holding", MagicMock())
    monkeypatch.setattr(data_change, "is_any_pinned", lambda cluster: was_pinned)
    monkeypatch.setattr(data_change, "_cancel", cancel)
    with pytest.raises(DeployError, match="may be partly changed" if was_pinned else "The data is unchanged"):
        data_change.change_data(cluster, Mock(), Mock(), primary, Mock())
    primary.change.assert_not_called()
    assert cancel.called is not was_pinned
