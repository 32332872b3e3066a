import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.rollout.trying import as_failed_trial


@pytest.mark.parametrize(
    ("error", "has_hint"),
    [
        ("ImportError: failed to find libmagic.  Check your installation", True),
        ("OSError: cannot load library 'libvips.so.42'", True),
        ("ModuleNotFoundError: No module named 'shop'", False),
    ],
)
def test_a_missing_library_gets_a_hint(error: str, has_hint: bool) -> None:
    failure = as_failed_trial(DeployError(f'On web1:\n  File "forms.py", line 3, in <module>\n{error}'))
    assert ('LITEFS_DEPLOY["PACKAGES"]' in str(failure)) == has_hint
