"""The warnings and notes that each deploy would repeat (DESIGN.md, "Known warnings")."""

import hashlib
import re
from collections.abc import Collection

from django.template.defaultfilters import pluralize

_CHECK_ID = re.compile(r"\((?:litefs_django\.)?([\w.]*[A-Z]\d+)\) ")  # as Django prints it before a message


class Repetitions:
    """Tells new texts from `known` ones, which the last deploy has had, too. Both are stored as digests."""

    def __init__(self, known: Collection[str] = ()) -> None:
        self._known = known
        self.seen: set[str] = set()
        self._omitted: dict[str, str] = {}  # the label of each known warning, or ""

    def remember(self, text: str) -> None:
        """Let the next deploy know this text."""
        self.seen.add(_digest(text))

    def is_new(self, text: str) -> bool:
        """Remember the text, and return True unless it is known."""
        self.remember(text)
        return _digest(text) not in self._known

    def omit(self, warning: str, label: str) -> None:
        """Keep a known warning for `describe`. Without a label, the id of its check stands for it."""
        found = _CHECK_ID.search(warning)
        self._omitted[warning] = label or (found[1] if found else "")

    def describe(self) -> str:
        """Return one line for all omitted warnings, or ""."""
        count = len(self._omitted)
        if not count:
            return ""
        labels = ", ".join(dict.fromkeys(filter(None, self._omitted.values())))
        examples = f" ({labels})" if labels else ""
        return f"{count} known warning{pluralize(count)}{examples}. To read {pluralize(count, 'it,them')}, add -v 2."


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:8]
