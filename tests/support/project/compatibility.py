"""Names that the supported versions of Django have in different modules."""

from typing import TYPE_CHECKING

import django

if TYPE_CHECKING or django.VERSION < (6, 2):
    from django.utils.deprecation import MiddlewareMixin
else:
    from django.middleware import MiddlewareMixin

__all__ = ["MiddlewareMixin"]
