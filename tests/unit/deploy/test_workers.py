from __future__ import annotations

from pathlib import Path

import pytest

from litefs_django.deploy import layout
from litefs_django.deploy.as_root.worker_check import judge, parse_exits
from litefs_django.deploy.on_machine.variables import without_site_variables
from litefs_django.deploy.packing.environment_file import as_shell


@pytest.mark.parametrize(
    ("codes", "pause", "fails"),
    [([127, 127], 0, True), ([1, -9], 20, True), ([0] * 5, 1, True), ([1, 0, 0], 9, False), ([1, 1], 601, False)],
)
def test_exits(codes: list[int], pause: float, fails: bool) -> None:
    times = [1000 + number * pause for number in range(len(codes))]
    log = "".join(map("{:.6f} web1 start[7]: web1 python | work (a) exited with {}\n".format, times, codes))
    found = judge(parse_exits(["work (a)", "(a)"], log))
    report = (f'The worker "work (a)" keeps exiting (code {codes[-1]}).', times[-1] + 120)
    assert found == ([report] if fails else [])


def test_variables_of_an_earlier_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "environment").write_text(as_shell({"REMOVED": "it's\nexport KEPT=1"}))
    monkeypatch.setattr(layout, "STARTED", tmp_path)
    monkeypatch.setenv("REMOVED", "1")
    monkeypatch.setenv("KEPT", "1")
    assert without_site_variables().keys() & {"REMOVED", "KEPT"} == {"KEPT"}
