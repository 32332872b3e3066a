"""Names of stored files, and the content types that follow from them."""

from pathlib import PurePosixPath
from typing import Any
from uuid import uuid4

PDF = "application/pdf"

# Types that the browser may display. SVG is missing because it can contain scripts.
_IMAGE_TYPES = {
    ".apng": "image/apng",
    ".avif": "image/avif",
    ".bmp": "image/bmp",
    ".gif": "image/gif",
    ".ico": "image/vnd.microsoft.icon",
    ".jpeg": "image/jpeg",
    ".jpg": "image/jpeg",
    ".jxl": "image/jxl",
    ".png": "image/png",
    ".webp": "image/webp",
}
_MEDIA_TYPES = _IMAGE_TYPES | {
    ".aac": "audio/aac",
    ".flac": "audio/flac",
    ".m4a": "audio/mp4",
    ".mp3": "audio/mpeg",
    ".oga": "audio/ogg",
    ".ogg": "audio/ogg",
    ".opus": "audio/ogg",
    ".wav": "audio/wav",
    ".weba": "audio/webm",
    ".m4v": "video/mp4",
    ".mov": "video/quicktime",
    ".mp4": "video/mp4",
    ".ogv": "video/ogg",
    ".webm": "video/webm",
    ".vtt": "text/vtt",
    ".pdf": PDF,
}


def unique_name(instance: Any, name: str) -> str:
    """Return the name in a random directory. As `upload_to`, it makes URLs impossible to guess."""
    return f"{uuid4().hex}/{name}"


def looks_like_page(name: str) -> bool:
    """Return True if a URL that ends like this is more likely a page than an upload."""
    return PurePosixPath(name).suffix in ("", ".htm", ".html")


def image_type(name: str) -> str | None:
    """Return the content type of a picture that the browser may display, otherwise None."""
    return _IMAGE_TYPES.get(PurePosixPath(name).suffix.lower())


def media_type(name: str) -> str | None:
    """Return the content type of a picture, a sound, a video, its subtitles or a PDF; None for all other files."""
    return _MEDIA_TYPES.get(PurePosixPath(name).suffix.lower())
