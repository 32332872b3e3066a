"""Records what the kernel has refused to libraries in C, whose calls cause no audit event."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from litefs_django.deploy.isolation import kernel
from litefs_django.deploy.isolation.rules import Isolation, causes


@contextmanager
def explaining_failure(isolation: Isolation) -> Iterator[None]:
    """Record a refusal only if the block fails, because the kernel also counts harmless lookups of names."""
    before = kernel.count_refused_connections()
    try:
        yield
    except (Exception, SystemExit) as error:
        if kernel.count_refused_connections() > before:
            isolation.record("service", "it uses the network through a library")
        elif kernel.can_confine_writes() and any(map(_is_denial, causes(error))):
            isolation.record("file", "it lacks the permission for a file")
        raise


def _is_denial(error: BaseException) -> bool:
    """Most libraries have their own exceptions, which keep only the C library's text of the error number."""
    return os.strerror(errno.EACCES) in str(error)
