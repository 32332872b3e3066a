"""Warns about data from development that leads to broken links on the deployed site.

- Django's and Wagtail's `Site` may still have a domain like localhost.
- A deployed site serves an upload only with a signature in its URL, unless PUBLIC_UPLOADS lists it. A link that was
  stored before, as in an article's HTML, has no signature.
"""

import html
import json
import os
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from importlib import import_module
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from django.apps import apps
from django.conf import settings
from django.db import DatabaseError
from django.db.models import TextField
from django.db.models.functions import Cast
from django.urls import Resolver404, resolve

from litefs_django.checks.setups import uploads_directory
from litefs_django.conf.media_root import is_on_disk

_CODE = "W110"
_ID = f"litefs_django.{_CODE}"
_TEXT_FIELDS = ("CharField", "JSONField", "TextField")
_NOT_SHOWN = ("admin", "litefs_files", "sessions")  # the labels of apps whose texts no visitor sees
_MAX_FILES = 10  # for more, the fix names directories
_MAX_LINK = 600  # characters
_HOST = re.compile(r"//([\w.-]+)(:\d+)?$")
_END_OF_NAME = re.compile(r"[^\w/%-]|$")
_QUERY = re.compile(r"\?([\w=&%-]*)")
_JSON_ESCAPES = re.compile(r"(\\u[0-9a-fA-F]{4})+")


def check_stored_domains() -> list[str]:
    """Return a warning for each `Site` from which links to another domain would be built."""
    site_settings: Any = settings
    domains = site_settings.LITEFS_DEPLOY["DOMAINS"]
    # Saving a Site clears the cache of one process only.
    restart = "Then run `litefs_deploy restart NODE` for each node, because its processes cache the old value."
    warnings = []
    if apps.is_installed("django.contrib.sites") and hasattr(site_settings, "SITE_ID"):
        for site in _sites("sites").filter(pk=site_settings.SITE_ID).exclude(domain__in=domains):
            warnings.append(
                f"Links in mails and sitemaps lead to {site.domain}, the domain of the Site in the database. "
                f'Change it to {domains[0]} in the admin, under "Sites". {restart}'
            )
    if apps.is_installed("wagtail"):
        for site in _sites("wagtailcore").filter(is_default_site=True):
            if site.hostname not in domains:
                warnings.append(
                    f"Wagtail's full URLs lead to {site.root_url}, its default site. Change the hostname to "
                    f'{domains[0]} and the port to 443 in its admin, under "Settings", "Sites". {restart}'
                )
    return warnings


def _sites(app_label: str) -> Any:
    return apps.get_model(app_label, "Site")._default_manager.all()


def check_stored_links(file: str = "the machines' settings") -> list[str]:
    """Return a warning with the number of links without a signature, and a line for the settings in `file`."""
    if not hasattr(settings, "SITE_URLCONF") or _ID in settings.SILENCED_SYSTEM_CHECKS:
        return []
    uploads = _Uploads()
    if not uploads.private:
        return []
    columns: Counter[str] = Counter()
    linked: set[str] = set()
    for column, text in _texts_with(uploads.prefix):
        for name in uploads.refused_links(text):
            columns[column] += 1
            linked.add(name)
    if not linked:
        return []
    places = ", ".join(f"{count} in {column}" for column, count in columns.most_common())
    count = "1 link to an upload" if columns.total() == 1 else f"{columns.total()} links to uploads"
    problem = f"Stored texts have {count} without a valid signature ({places}). Only superusers can open such links."
    return [f"({_ID}) {problem}\n\tHINT: {uploads.fix(linked, file)}"]


def _texts_with(part: str) -> Iterator[tuple[str, str]]:
    """Yield the field's name and the text for each stored text that contains `part`."""
    for model in apps.get_models():
        if model._meta.app_label in _NOT_SHOWN:
            continue
        for field in model._meta.local_concrete_fields:
            if field.get_internal_type() not in _TEXT_FIELDS:
                continue
            # The cast avoids the field's own conversion, such as that of Wagtail's StreamField.
            rows = model._base_manager.order_by().annotate(litefs_text=Cast(field.name, TextField()))
            texts = rows.filter(litefs_text__contains=part).values_list("litefs_text", flat=True)
            try:
                for text in texts.iterator(chunk_size=100):
                    yield str(field), text
            except DatabaseError:
                # An unmanaged model may lack its table.
                continue


def _upload_names() -> Iterable[str | None]:
    """Return the names of all uploads, from the disk or the database. An incomplete one has None."""
    root = uploads_directory()
    if root is not None and is_on_disk("default"):
        return [os.path.relpath(f"{parent}/{name}", root) for parent, _, names in os.walk(root) for name in names]
    if not apps.is_installed("litefs_django.files"):
        return []
    return list(apps.get_model("litefs_files", "MediaFile")._default_manager.values_list("name", flat=True))


class _Uploads:
    """The site's uploads. `private` has the names that PUBLIC_UPLOADS lacks."""

    def __init__(self) -> None:
        self._rules: Any = import_module("litefs_django.deploy.uploads.signed_storage")  # only if that app is installed
        self._deploy = getattr(settings, "LITEFS_DEPLOY", {})
        url = urlsplit(settings.MEDIA_URL)
        self._hosts = self._deploy.get("DOMAINS", ())
        self.prefix = "/" + (url.path.lstrip("/") or "media/")
        self.private = {name for name in _upload_names() if name and not self._rules.is_listed(name)}

    def refused_links(self, text: str) -> Iterator[str]:
        """Yield the upload's name for each link in HTML, Markdown, JSON or plain text."""
        text = _JSON_ESCAPES.sub(lambda match: json.loads(f'"{match[0]}"'), text)
        text = html.unescape(text)
        for match in re.finditer(re.escape(self.prefix), text):
            start, end = match.span()
            before = text[max(start - _MAX_LINK, 0) : start]
            if not self._is_own(before):
                continue
            name = self._find_unsigned(text[end : end + _MAX_LINK])
            if name and not self._has_own_view(name):
                yield name

    def _is_own(self, before: str) -> bool:
        """Return True if the prefix begins a path of this site, given the text before it."""
        if host := _HOST.search(before):
            return host[1].lower() in self._hosts
        if before.endswith("\\n"):
            # That is a line break in JSON.
            return True
        # After a letter, the prefix is the middle of a path like /static/media/.
        return not before[-1:].isalnum()

    def _find_unsigned(self, text: str) -> str | None:
        """Return the name of the private upload with which the text begins, unless a valid signature follows it."""
        # A name may contain spaces, so the longest one counts.
        possible_ends = [match.start() for match in _END_OF_NAME.finditer(text)]
        for end in reversed(possible_ends):
            name = unquote(text[:end])
            if name in self.private:
                query = _QUERY.match(text, end)
                parameters = parse_qs(query[1] if query else "")
                signatures = parameters.get("signature", [""])
                return None if self._rules.is_signed(name, signatures[0]) else name
        return None

    def _has_own_view(self, name: str) -> bool:
        """Return True if a view of the site answers this URL, and so decides about the access."""
        try:
            return resolve(self.prefix + name).url_name != "media-file"
        except Resolver404:
            return False

    def fix(self, linked: Collection[str], file: str) -> str:
        """Return the hint, with a setting that makes the linked uploads public."""
        entries = sorted(linked) if len(linked) <= _MAX_FILES else _directories_of(linked)
        readers = "each user who is logged in" if self._rules.requires_login() else "everyone"
        files = "these files"
        directories = tuple(entry for entry in entries if entry.endswith("/"))
        if directories:
            others = [name for name in self.private.difference(linked) if name.startswith(directories)]
            files = f"these directories, including later uploads and {len(others)} without such a link"
        already_public = self._deploy.get("PUBLIC_UPLOADS") or ()
        listed = json.dumps([*already_public, *entries], ensure_ascii=False)
        return f'If {readers} may read {files}, add to {file}:\n\t    LITEFS_DEPLOY["PUBLIC_UPLOADS"] = {listed}'


def _directories_of(names: Collection[str]) -> list[str]:
    """Return the narrowest entry of PUBLIC_UPLOADS for the files of each top directory."""
    groups = defaultdict(list)
    for name in names:
        groups[name.partition("/")[0]].append(name)
    entries = []
    for group in groups.values():
        if len(group) == 1:
            entries.append(group[0])
        else:
            entries.append(f"{posixpath.commonpath(group)}/")
    return sorted(entries)
