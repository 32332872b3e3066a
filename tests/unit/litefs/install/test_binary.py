import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from litefs_django.litefs.install import binary
from litefs_django.system.errors import BinaryError
from tests.unit.litefs.install.conftest import script


class TestFind:
    def test_search_order(self, places: Sequence[Path]) -> None:
        for place in reversed(places):
            script(place, "")
            assert binary.find(None) == place

    def test_not_found(self, places: Sequence[Path]) -> None:
        with pytest.raises(BinaryError) as caught:
            binary.find(None)
        for part in (str(places[0]), str(places[1]), "PATH", "manage.py litefs_install"):
            assert part in str(caught.value)

    def test_only_the_configured_path_is_used(self, places: Sequence[Path], tmp_path: Path) -> None:
        for place in places:
            script(place, "")
        configured = script(tmp_path / "mine", "")
        assert binary.find(str(configured)) == configured
        configured.unlink()
        with pytest.raises(BinaryError, match=rf'LITEFS\["BINARY"\] is \'{configured}\', which does not exist'):
            binary.find(str(configured))

    def test_relative_path_is_made_absolute(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.chdir(tmp_path)
        script(tmp_path / "mine", "")
        assert binary.find("mine") == tmp_path / "mine"

    def test_installed_path_is_beside_pythons_scripts(self) -> None:
        assert binary.installed_path() == Path(sys.prefix) / "bin" / f"litefs-{binary.VERSION}"


class TestVerify:
    def test_other_programs(self, tmp_path: Path) -> None:
        """Use scripts in place of other LiteFS releases and other programs."""
        for code, message in {
            "echo LiteFS v0.5.11, commit=63eab529dc3353e8d159e097ffc4caa7badb8cb3": r"printed 'LiteFS v0\.5\.11,",
            "echo LiteFS v0.5.140, commit=x": r"printed 'LiteFS v0\.5\.140,",
            "echo LiteFS development build": "printed 'LiteFS development build'",
            "echo no such command >&2; exit 2": r"printed 'no such command' \(exit code 2\)",
            "echo LiteFS v0.5.14, commit=x; exit 1": "exit code 1",
            "": "printed ''",
        }.items():
            with pytest.raises(BinaryError, match=message) as caught:
                binary.verify(script(tmp_path / "litefs", code))
            assert str(tmp_path / "litefs") in str(caught.value)
            assert "manage.py litefs_install" in str(caught.value)

    def test_files_that_cannot_run(self, tmp_path: Path) -> None:
        with pytest.raises(BinaryError, match="is not a file"):
            binary.verify(tmp_path)
        with pytest.raises(BinaryError, match="is not a file"):
            binary.verify(tmp_path / "missing")
        with pytest.raises(BinaryError, match=f"Cannot run {tmp_path}/litefs: Permission denied"):
            binary.verify(script(tmp_path / "litefs", "", mode=0o644))
        (tmp_path / "litefs").write_bytes(b"\x7fELF of another machine")
        (tmp_path / "litefs").chmod(0o755)
        with pytest.raises(BinaryError, match=f"Cannot run {tmp_path}/litefs: Exec format error"):
            binary.verify(tmp_path / "litefs")
