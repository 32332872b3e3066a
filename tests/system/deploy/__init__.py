import pytest

pytest.register_assert_rewrite("tests.system.deploy.saved_site")
