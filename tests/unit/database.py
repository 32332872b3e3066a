"""The fixture `django_db_setup` for modules that need a database. Import it there."""

from collections.abc import Iterator

import pytest
from django.test.utils import setup_databases, teardown_databases
from pytest_django import DjangoDbBlocker

from litefs_django.conf import site_conf


@pytest.fixture(scope="module")
def django_db_setup(django_test_environment: None, django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """Create the test database for these modules only. Others need the NAME of settings.py."""
    with django_db_blocker.unblock():
        names = setup_databases(verbosity=0, interactive=False)
        site_conf.read.cache_clear()
        yield
        teardown_databases(names, verbosity=0)
        site_conf.read.cache_clear()
