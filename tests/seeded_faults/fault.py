"""One mistake in the package, and how it gets into a copy of the project."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from importlib.util import cache_from_source
from pathlib import Path


class StaleFault(Exception):
    """The code has changed, so the fault no longer fits."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    name: str
    breaks: str  # a promise, or a subcommand
    right: str  # occurs once in the package
    wrong: str
    test: str  # a node id of pytest

    def find(self, project: Path) -> tuple[Path, str]:
        """Return the module that gets the mistake, and its source with it. Raise StaleFault."""
        sources = _read_sources(project)
        found = [path for path, source in sources.items() for _ in range(source.count(self.right))]
        if len(found) != 1:
            raise StaleFault(f"the package contains {self.right!r} {len(found)} times")
        (path,) = found
        faulty = sources[path].replace(self.right, self.wrong)
        try:
            compile(faulty, path, "exec", dont_inherit=True)
        except SyntaxError as error:
            raise StaleFault(f"the wrong text is not valid Python: {error}") from None
        return path, faulty

    @contextmanager
    def seeded(self, project: Path) -> Iterator[None]:
        """Keep the mistake in this copy of the project until the block ends. Raise StaleFault."""
        path, faulty = self.find(project)
        _write_module(path, faulty)
        try:
            yield
        finally:
            _write_module(path, _read_sources(project)[path])


@cache
def _read_sources(project: Path) -> dict[Path, str]:
    return {path: path.read_text() for path in project.glob("litefs_django/**/*.py")}


def _write_module(path: Path, source: str) -> None:
    path.write_text(source)
    # Python keeps the byte code if the source has the same size, and a time within the same second.
    Path(cache_from_source(path)).unlink(missing_ok=True)
