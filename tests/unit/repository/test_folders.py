import re

from tests.support.machine import ROOT


def test_tox_collects_each_file_of_tests() -> None:
    tox = (ROOT / "tox.ini").read_text()
    (shared,) = re.findall(r"(?m)^folders = (.*)", tox)
    folders = [ROOT / name for name in (*shared.split(), *re.findall(r"-o testpaths=(\S+)", tox))]
    files = (ROOT / "tests").rglob("test_*.py")
    assert [path for path in files if not any(map(path.is_relative_to, folders))] == []
