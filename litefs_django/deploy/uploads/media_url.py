"""The place of a deployed site's uploads among its URLs. It follows from MEDIA_URL, without any URLconf."""

from functools import lru_cache
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.http.request import validate_host
from django.urls import get_script_prefix
from django.utils.encoding import escape_uri_path


def base_url() -> str:
    """Return the beginning of each upload's URL."""
    return _origin() + escape_uri_path(_script_prefix() + prefixes()[-1])


def prefixes() -> list[str]:
    """Return the paths below the script prefix at which the site serves uploads, like "media/". New URLs use the last.

    Format 5 and older repeat the script prefix if MEDIA_URL contains it, and quote a "%" in it again.
    """
    return _prefixes(str(settings.MEDIA_URL), _script_prefix())


@lru_cache(maxsize=16)
def _prefixes(media_url: str, script_prefix: str) -> list[str]:
    whole = urlsplit(media_url).path
    current = unquote(whole).removeprefix(script_prefix).lstrip("/") or "media/"
    earlier = whole.lstrip("/") or "media/"
    return [current] if earlier == current else [earlier, current]


def _script_prefix() -> str:
    # Django sets the prefix for each thread that handles a request, but not for other threads.
    forced = settings.FORCE_SCRIPT_NAME
    return f"{forced.rstrip('/')}/" if forced else get_script_prefix()


def _origin() -> str:
    """Return the scheme and the host for an absolute MEDIA_URL, or "". Only the site's own domains have the files."""
    url = urlsplit(settings.MEDIA_URL)
    domains = getattr(settings, "LITEFS_DEPLOY", {}).get("DOMAINS")
    if not url.hostname or not domains:  # the local nodes have no domain
        return ""
    return f"https://{url.hostname if validate_host(url.hostname, domains) else domains[0]}"
