import json
import stat
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.conf.generate import ConfigGenerator, format_duration, render
from litefs_django.conf.parse import parse_settings
from tests.unit.conf.strategies import awkward, litefs_settings, patient

NODES = {"web1": {"ADDRESS": "10.0.0.1"}, "web2": {"ADDRESS": "fd00::2"}}

# LiteFS accepts its configuration, but cannot create its data directory, and exits before it mounts anything.
STOPPED = "ERROR: cannot open store: mkdir /dev/null: not a directory"


def generate(**litefs: Any) -> ConfigGenerator:
    return ConfigGenerator(parse_settings({"NODES": NODES, "SECRET": "x" * 32, **litefs}, {}))


@pytest.fixture(scope="session")
def scratch(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("config")


def run_litefs(binary: Path, text: str, directory: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    path = directory / "litefs.yml"
    path.write_text(text, encoding="utf-8")
    return subprocess.run(
        [binary, "mount", "-config", path, *flags],
        env={},
        capture_output=True,
        encoding="utf-8",
        timeout=60,
        check=False,
    )


class TestLease:
    @pytest.mark.parametrize("keys", [{}, {"PRIMARY": "web1"}, {"PRIMARY": "web2"}])
    def test_each_node_uses_the_lease_process_and_the_loopback_interface(self, keys: dict[str, str]) -> None:
        settings = generate(NODE="web2", LEASE_TTL=2.5, **keys).settings
        generator = ConfigGenerator(settings, "127.1.2.3:4321")
        assert generator.config["http"] == {"addr": "127.1.2.3:4321"}
        assert generator.config["lease"] == {
            "type": "consul",
            "hostname": "web2",
            "advertise-url": "http://127.0.0.1:1",
            "candidate": True,
            "reconnect-delay": "10ms",
            "consul": {"url": "http://", "key": "litefs", "ttl": "1.7s"},
        }

    def test_extra_keys(self) -> None:
        extra = {"lease": {"reconnect-delay": "50ms", "consul": {"lock-delay": "1ms"}, "candidate": False}}
        lease = generate(NODE="web1", LITEFS_YML=extra).config["lease"]
        assert lease["reconnect-delay"] == "50ms"
        assert lease["consul"] == {"url": "http://", "key": "litefs", "ttl": "2.2s", "lock-delay": "1ms"}
        assert lease["candidate"] is False


def test_other_sections() -> None:
    config = generate(
        PRIMARY="web1", NODE="web2", MOUNT_PATH="/m", DATA_PATH="/d", RETENTION=90, ALLOW_OTHER=False
    ).config
    del config["lease"]
    assert config == {
        "fuse": {"dir": "/m", "allow-other": False},
        "data": {"dir": "/d", "retention": "90s"},
        "http": {"addr": "127.0.0.1:0"},
    }


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(600.0, "600s"), (0.5, "0.5s"), (10.25, "10.25s"), (1e-9, "0.000000001s"), (3e8, "300000000s"), (100, "100s")],
)
def test_go_durations(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


def test_only_the_owner_can_read_the_file(tmp_path: Path) -> None:
    path = tmp_path / "litefs.yml"
    path.write_text("old")
    path.chmod(0o644)
    generator = generate(PRIMARY="web1", NODE="web1")
    generator.write(path)
    assert path.read_text() == generator.render()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


configs = st.recursive(
    st.one_of(st.booleans(), st.integers(), awkward, st.text(st.characters(exclude_categories=["Cs"])))
    | st.lists(st.text(st.characters(exclude_categories=["Cs"])), max_size=3),
    lambda children: st.dictionaries(st.from_regex("[a-z]+(-[a-z]+)?", fullmatch=True), children, max_size=4),
).filter(lambda value: isinstance(value, dict))


@patient
@given(configs)
def test_rendered_config_can_be_parsed(config: dict[str, Any]) -> None:
    assert yaml.safe_load(render(config)) == config


@pytest.mark.slow
@patient
@given(data=st.data())
def test_litefs_accepts_all_valid_settings(data: st.DataObject, litefs_binary: Path, scratch: Path) -> None:
    raw = data.draw(litefs_settings(data_root="/dev/null"))
    generator = ConfigGenerator(parse_settings(raw, {}))
    result = run_litefs(litefs_binary, generator.render(), scratch)
    assert result.stderr.splitlines()[-1] == STOPPED
    assert result.returncode == 1


@pytest.mark.slow
@given(text=awkward | st.text(st.characters(exclude_categories=["Cs"]), min_size=1), expands=st.booleans())
def test_litefs_reads_each_string_unchanged(text: str, expands: bool, litefs_binary: Path, scratch: Path) -> None:
    config = {
        "data": {"dir": "/dev/null/data"},
        "http": {"addr": "127.0.0.1:0"},
        "lease": {"type": "static", "hostname": text, "advertise-url": "x"},
        "log": {"format": "json"},
    }
    result = run_litefs(litefs_binary, render(config), scratch, *([] if expands else ["-no-expand-env"]))
    *log, last = result.stderr.strip().split("\n")
    assert last == STOPPED
    messages = [json.loads(line)["msg"] for line in log]
    assert f"Using static primary: primary=true hostname={text} advertise-url=x" in messages


# Shows that the tests above can fail.
@pytest.mark.parametrize(
    "wrong", [{"fuse": {"dri": "/x"}}, {"lease": {"type": "raft"}}, {"data": {"retention": 0}}, {"exec": {"a": 1}}]
)
def test_litefs_rejects_invalid_settings(wrong: dict[str, Any], litefs_binary: Path, scratch: Path) -> None:
    base = {"data": {"dir": "/dev/null/data"}, "lease": {"type": "static"}, "http": {"addr": "127.0.0.1:0"}}
    assert run_litefs(litefs_binary, render(base), scratch).stderr.splitlines()[-1] == STOPPED
    assert run_litefs(litefs_binary, render({**base, **wrong}), scratch).returncode == 2
