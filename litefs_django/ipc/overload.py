"""Reports of server processes that refuse requests. Each has a file in RUN_PATH, and the supervisor sums them."""

import json
import os
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from litefs_django.system.json_records import from_json

DIRECTORY = "overload"
HEADER = "Litefs-Overloaded"  # marks the 503 of an overload; no part of the request has run

_PROGRESS = "progress"
_WORKER_TIMEOUT = "worker_timeout"
_DEFAULT_WORKER_TIMEOUT = 30.0  # seconds; that of gunicorn
_LIFETIME = 20.0  # seconds; a process renews its file every 5 s
_MAX_VIEWS = 20
_MAX_NAME = 80  # characters
_MAX_SIZE = 64 << 10  # bytes


@dataclass(frozen=True, slots=True)
class Overload:
    """The state of a process, a node or the cluster. Other versions read the fields as JSON.

    - `refused`: the number of 503 responses in the last minute
    - `seconds_by_view`: the time that each view has run in that minute
    - `hanging`: the number of requests of each view that have been running for more than 30 s
    """

    refused: int = 0
    seconds_by_view: Mapping[str, float] = field(default_factory=dict)
    hanging: Mapping[str, int] = field(default_factory=dict)


def add_up(parts: Iterable[Overload]) -> Overload:
    """Return the sum, with only the largest views, in descending order. Their names are short and printable."""
    refused = 0
    seconds = Counter[str]()
    hanging = Counter[str]()
    for part in parts:
        refused += part.refused
        for total, values in ((seconds, part.seconds_by_view), (hanging, part.hanging)):
            for view, value in values.items():
                total.update({_clean_name(view): value})
    return Overload(refused, _largest(seconds), _largest(hanging))


def _largest(by_view: Counter[str]) -> dict[str, int]:
    positive = Counter({view: value for view, value in by_view.items() if value > 0})
    return dict(positive.most_common(_MAX_VIEWS))


def record(run_path: Path, refused: int, seconds_by_view: Mapping[str, float], hanging: Mapping[str, int]) -> None:
    """Store the state of this process; `Overload` describes the values. Never raise an error.

    Call this about every 5 s while `refused` is not 0. The report expires 20 s after the last call.
    """
    content = json.dumps(asdict(add_up([Overload(refused, seconds_by_view, hanging)])))
    directory = run_path / DIRECTORY
    part = directory / f"{os.getpid()}.part"
    with suppress(OSError):  # a report must never make the server fail
        directory.mkdir(exist_ok=True)  # the server may run without litefs_run
        _remove_expired(directory)  # `read` may never be called
        part.write_bytes(content.encode())
        part.chmod(0o644)  # litefs_run may be another user
        part.replace(part.with_suffix(".json"))


def record_progress(run_path: Path) -> None:
    """Note that this worker has worked on a request of the site. Never raise an error."""
    with suppress(OSError):
        (run_path / DIRECTORY / _PROGRESS).touch()


def has_made_progress(run_path: Path, seconds: float) -> bool:
    """Return True if a worker has called `record_progress` in the last `seconds`."""
    with suppress(OSError):
        return abs(time.time() - (run_path / DIRECTORY / _PROGRESS).lstat().st_mtime) < seconds
    return False


def record_worker_timeout(run_path: Path, seconds: float) -> None:
    """Note for how long gunicorn waits for a silent worker. Never raise an error."""
    with suppress(OSError):
        (run_path / DIRECTORY / _WORKER_TIMEOUT).write_text(str(seconds))


def read_worker_timeout(run_path: Path) -> float:
    """Return the seconds of `record_worker_timeout`, but at least gunicorn's default. Other servers record none."""
    with suppress(OSError, ValueError):
        return max(float((run_path / DIRECTORY / _WORKER_TIMEOUT).read_text()), _DEFAULT_WORKER_TIMEOUT)
    return _DEFAULT_WORKER_TIMEOUT


def read_longest_view(run_path: Path) -> float:
    """Return how many seconds a server may stay silent while it runs views.

    gunicorn ends a view that blocks its worker for the timeout. But a second slow view may follow the first at once.
    """
    return 2 * read_worker_timeout(run_path)


def read(run_path: Path) -> Overload:
    """Return the sum of this node's current reports, and remove the expired ones. Never raise an error."""
    directory = run_path / DIRECTORY
    reports = []
    with suppress(OSError):
        _remove_expired(directory)
        for path in directory.glob("*.json"):
            # The file may be gone, or invalid.
            with suppress(OSError, ValueError, TypeError, AttributeError), path.open("rb") as file:
                if not _is_expired(path):
                    reports.append(add_up([from_json(Overload, json.loads(file.read(_MAX_SIZE)))]))
    return add_up(reports)


def _remove_expired(directory: Path) -> None:
    for path in directory.iterdir():
        with suppress(OSError):
            if path.name != _WORKER_TIMEOUT and _is_expired(path):
                path.unlink()


def _is_expired(path: Path) -> bool:
    return abs(time.time() - path.lstat().st_mtime) > _LIFETIME  # the clock may have been set back


def _clean_name(view: str) -> str:
    """Shorten the name at its start, because the end of a dotted path identifies the view."""
    name = view if len(view) <= _MAX_NAME else f"...{view[3 - _MAX_NAME :]}"
    return "".join(character if character.isprintable() else "?" for character in name)
