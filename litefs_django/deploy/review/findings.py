"""The results of a review. docs/reference/checks.md lists the ids of the findings.

`Description` is not in description.py, so that the command avoids the slow imports of that task.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from django.core.checks import ERROR, WARNING, CheckMessage

from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.common.site import SiteSettings

_LISTED = 8
_CAUSES = ("E102", "E111", "E114", "E115")  # with these, the release lacks files or has other settings


@dataclass
class Finding(CheckMessage):
    """A message of a system check, with the code that fixes the problem."""

    code: str  # like "E101"
    message: str
    hint: str
    lines: Sequence[str] = ()  # the code that the hint tells the owner to write
    needs_env_file: bool = False  # True if the hint advises a variable in the environment file
    fix: Fix | None = None  # only if there is one right answer

    def __post_init__(self) -> None:
        super().__init__(ERROR if self.is_error else WARNING, self.message, self.hint, id=f"litefs_django.{self.code}")

    @classmethod
    def with_fix(cls, code: str, message: str, hint: str, fix: Fix) -> Finding:
        return cls(code, message, hint, fix.lines, fix=fix)

    @property
    def is_error(self) -> bool:
        """True if this finding stops the deploy."""
        return self.code.startswith("E")

    @property
    def can_be_silenced(self) -> bool:
        """False if the deploy itself would take files away from the site."""
        return self.code != "E127"

    def __str__(self) -> str:
        return "\n\t    ".join([f"({self.id}) {self.message}\n\tHINT: {self.hint}", *self.lines])


@dataclass(frozen=True, kw_only=True)
class Description:
    """The site, as its release loads. A storage's key is the setting or the field that uses it."""

    site: SiteSettings
    nodes: Mapping[str, bool]  # True for a witness
    replicated: Sequence[str]  # the aliases of the databases on LiteFS
    errors: Sequence[str]  # of the other system checks
    warnings: Sequence[str]  # of the other system checks
    findings: Sequence[Finding]
    storages: Mapping[str, str]  # the directories in the release, relative to the deployed one
    foreign_storages: Mapping[str, str]  # the directories elsewhere
    uncollected_files: Sequence[str]


def causes_first(findings: Iterable[Finding]) -> list[Finding]:
    """Sort by id, but begin with the errors that may cause others."""
    return sorted(findings, key=lambda finding: (finding.code not in _CAUSES, finding.code, finding.message))


def listing(names: Iterable[object]) -> str:
    """Return the first few names, and the number of the others."""
    texts = sorted(set(map(str, names)))
    return ", ".join(texts[:_LISTED]) + (f" and {len(texts) - _LISTED} more" if len(texts) > _LISTED else "")
