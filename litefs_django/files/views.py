"""The view that serves uploads from the database, or from a shared directory.

Files come from users, so the browser must never run scripts in them: they would have access to other users' sessions.
"""

import errno
import os
import re
import stat
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from io import BufferedReader
from pathlib import Path, PurePosixPath
from typing import cast

from asgiref.sync import sync_to_async
from django.core.files.storage import default_storage
from django.core.handlers.asgi import ASGIRequest
from django.http import Http404, HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import get_object_or_404
from django.utils.http import content_disposition_header
from django.views.decorators.http import conditional_page, require_safe

from litefs_django.db.used_ids.upload_names import DELETED
from litefs_django.directories.publishing import served_path
from litefs_django.files import shared_reads
from litefs_django.files.chunk_reader import BLOCK_SIZE
from litefs_django.files.models import MediaFile
from litefs_django.files.names import PDF, media_type
from litefs_django.files.shared_storage import SharedStorage
from litefs_django.files.storage import open_file
from litefs_django.forwarding.routing import serves_uploads

_NO_SUCH_FILE = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EILSEQ, errno.ELOOP)
_POLICY = "default-src 'none'; sandbox"
# In a tab of its own, the browser's player loads the file again from the site. Scripts are still forbidden.
_PLAYER_POLICY = "default-src 'none'; media-src 'self'; sandbox allow-same-origin"
# A browser's viewer keeps a PDF's scripts away from the site. With "sandbox", Safari shows an empty page
# (https://github.com/adobe/aem-core-wcm-components/issues/2839).
_PDF_POLICY = "default-src 'none'; style-src 'unsafe-inline'"
_SVG_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; font-src data:; sandbox"


@serves_uploads
def serve(request: HttpRequest, name: str) -> HttpResponseBase:
    """Serve a file to everyone. For private files, call this from a view that checks the user's permission."""
    if isinstance(default_storage, SharedStorage):
        return serve_from_disk(request, name)
    return _serve_from_database(request, name)


@require_safe
@conditional_page
def _serve_from_database(request: HttpRequest, name: str) -> HttpResponseBase:
    file = get_object_or_404(MediaFile, name=name)
    return _respond(request, name, file.size, f"{file.pk}-{file.created.timestamp()}", partial(open_file, file))


@require_safe
@conditional_page
def serve_from_disk(request: HttpRequest, name: str) -> HttpResponseBase:
    """Serve a file of the default storage, with the same protection."""
    # Another spelling of a name could avoid a view that guards it.
    if not {"", ".", ".."}.isdisjoint(name.split("/")) or "\0" in name or name.startswith(DELETED):
        raise Http404
    path = Path(default_storage.path(name))
    if stored := shared_reads.find(str(path)):
        return _respond(request, name, stored.entry.size, f"{stored.entry.content}", stored.open)
    path = served_path(path)
    try:
        status = path.stat()
    except OSError as error:
        if error.errno in _NO_SUCH_FILE:
            raise Http404 from None
        raise
    if not stat.S_ISREG(status.st_mode):
        raise Http404
    return _respond(request, name, status.st_size, _version(status), partial(_open_unchanged, path, status))


def _version(status: os.stat_result) -> str:
    return f"{status.st_size}-{status.st_mtime}"


def _open_unchanged(path: Path, status: os.stat_result) -> BufferedReader:
    """Open the file, unless it has changed: the response's headers already describe the one with this status."""
    file = path.open("rb", BLOCK_SIZE)
    if _version(os.fstat(file.fileno())) != _version(status):
        file.close()
        raise FileNotFoundError(f"{path} was replaced while it was served.")
    return cast(BufferedReader, file)


def _respond(
    request: HttpRequest, name: str, size: int, version: str, opener: Callable[[], BufferedReader]
) -> HttpResponseBase:
    """Return the whole file, or the range that the request asks for. `version` changes with the content."""
    content_type = media_type(name)
    is_download = content_type is None
    policy = _POLICY
    if name.lower().endswith(".svg"):
        # <img> and CSS show a download, too, and never run its scripts. That holds even if a proxy replaces the policy.
        content_type = "image/svg+xml"
        policy = _SVG_POLICY
    elif content_type and content_type.startswith(("audio", "video")):
        policy = _PLAYER_POLICY
    elif content_type == PDF:
        policy = _PDF_POLICY
    filename = PurePosixPath(name).name.rstrip("\n")  # Django does not escape a line break at the end
    headers = {
        "Accept-Ranges": "bytes",
        # The browser asks each time whether its copy is valid, so a permission can be revoked.
        "Cache-Control": "private, no-cache",
        "Content-Disposition": content_disposition_header(is_download, filename) or "inline",
        "Content-Security-Policy": policy,
        "ETag": f'"{version}"',
        # Prevent the browser from guessing another content type, such as HTML.
        "X-Content-Type-Options": "nosniff",
    }
    if content_type == PDF:
        headers["X-Frame-Options"] = "SAMEORIGIN"  # Django's default would keep the site's own pages from embedding it
    start = 0
    stop = size
    status = 200
    is_unchanged = request.headers.get("If-Range", headers["ETag"]) == headers["ETag"]
    byte_range = _find_range(request, size) if is_unchanged else None
    if byte_range:
        start, stop = byte_range
        if start >= stop:
            return HttpResponse(status=416, headers={"Content-Range": f"bytes */{size}"})
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        status = 206
    headers["Content-Length"] = str(stop - start)
    blocks = _read(opener, start, 0 if request.method == "HEAD" else stop - start)
    return _UncompressedResponse(
        _read_async(blocks) if isinstance(request, ASGIRequest) else blocks,
        status=status,
        content_type=content_type or "application/octet-stream",
        headers=headers,
    )


class _UncompressedResponse(StreamingHttpResponse):
    """GZipMiddleware would compress a range. It skips a response that claims to have an encoding.

    The header itself must not be sent: Firefox takes any value for compression, and then cannot seek.
    """

    def has_header(self, header: str) -> bool:
        return header.lower() == "content-encoding" or super().has_header(header)


def _find_range(request: HttpRequest, size: int) -> tuple[int, int] | None:
    """Return the start and the end of the requested bytes. None means the whole file, also for several ranges."""
    found = re.fullmatch(r"bytes=(\d{0,18})-(\d{0,18})", request.headers.get("Range", ""), re.ASCII)
    if request.method != "GET" or not found or not any(found.groups()):
        return None
    first, last = found.groups()
    if not first:
        return max(size - int(last), 0), size
    if last and int(last) < int(first):
        return None
    return int(first), min(int(last) + 1, size) if last else size


def _read(opener: Callable[[], BufferedReader], start: int, length: int) -> Iterator[bytes]:
    with opener() as content:
        content.seek(start)
        while length > 0:
            block = content.read(min(length, BLOCK_SIZE))
            if not block:
                break
            length -= len(block)
            yield block


async def _read_async(blocks: Iterator[bytes]) -> AsyncIterator[bytes]:
    while block := await sync_to_async(lambda: next(blocks, b""))():
        yield block
