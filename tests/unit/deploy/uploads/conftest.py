from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]
