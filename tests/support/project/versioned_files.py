"""Files in MEDIA_ROOT whose content proves their version, and that they are whole."""

import os
from pathlib import Path
from random import Random

from django.conf import settings
from django.http import HttpRequest, JsonResponse

_SIZES = (100, 20_000, 20_000, 200_000, 1_200_000)  # bytes; the last one needs several transactions


def content(version: int) -> bytes:
    chance = Random(version)
    return version.to_bytes(8) + chance.randbytes(chance.choice(_SIZES))


def version_in(path: Path) -> int:
    """Return 0 for a missing file, and -1 for one that is not whole."""
    try:
        found = path.read_bytes()
    except FileNotFoundError:
        return 0
    version = int.from_bytes(found[:8])
    return version if found == content(version) else -1


def view(request: HttpRequest, name: str) -> JsonResponse:
    """Write the given version, if there is one. This is a GET request, so that it can be in READS."""
    path = Path(settings.MEDIA_ROOT, name)
    version = int(request.GET.get("version", 0))
    if not version:
        return JsonResponse({"version": version_in(path)})
    if version % 2:
        path.write_bytes(content(version))
    else:
        new = path.with_suffix(f".{version}")
        new.write_bytes(content(version))
        os.replace(new, path)
    return JsonResponse({"version": version})
