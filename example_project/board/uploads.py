"""Limit of uploaded files."""

from django.core.exceptions import ValidationError
from django.core.files.base import File
from django.template.defaultfilters import filesizeformat

MAX_SIZE = 10 * 1024 * 1024  # bytes


def validate_size(file: File[bytes]) -> None:
    if file.size > MAX_SIZE:
        raise ValidationError(f"This file has {filesizeformat(file.size)}; {filesizeformat(MAX_SIZE)} is the limit.")
