"""Hypothesis strategies for valid settings."""

import string
from datetime import timedelta
from typing import Any, get_args

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.strategies import DrawFn, SearchStrategy

from litefs_django.conf.settings import LeaderElectionMode
from litefs_django.conf.validators import RESERVED_SUFFIXES

# For tests that draw whole settings, which is slow. `--hypothesis-profile=default` draws other ones.
patient = settings(max_examples=30, deadline=None, suppress_health_check=[HealthCheck.too_slow])

# Characters that no setting may contain.
CONTROL = "".join(map(chr, range(32))) + "\x7f"

# Strings that YAML could read as another type, or that LiteFS could expand.
awkward = st.sampled_from(
    ["on", "no", "null", "~", "1", "1e3", "0x1f", "1_000", "2026-01-01", "$HOME", "${A == B}", "$$"]
)
texts = awkward | st.text(st.characters(exclude_characters=CONTROL, exclude_categories=["Cs"]), min_size=1, max_size=8)
seconds = st.integers(1, 10**8) | st.floats(1, 1e8) | st.timedeltas(timedelta(seconds=1), timedelta(days=1000))
ports = st.integers(1024, 65535)
file_names = texts.map(lambda text: "x" + text.replace("/", "_")).filter(
    lambda name: not name.endswith(RESERVED_SUFFIXES)
)
words = st.text(string.ascii_letters + string.digits, min_size=1, max_size=5)
node_names = st.builds("{}{}".format, words, st.sampled_from(["", "-1", ".example", "_a", "0"])) | st.just("on")
_byte = st.integers(0, 255)
addresses = (
    st.builds("10.{}.{}.{}".format, _byte, _byte, _byte)
    | st.builds("fd00::{:x}".format, st.integers(1, 65535))
    | st.builds("{}x.example".format, words.map(str.lower))  # the case makes no difference
)


def paths(root: str) -> SearchStrategy[str]:
    """Draw an absolute path under `root`."""
    return st.lists(file_names, max_size=2).map(lambda parts: "/".join([root, *parts]))


# LiteFS's own keys that are valid on each node. The ports are below those of `ports`.
_LITEFS_YML = st.fixed_dictionaries(
    {},
    optional={
        "skip-sync": st.booleans(),
        "lease": st.fixed_dictionaries({"reconnect-delay": st.sampled_from(["100ms", "1m1.5s", "2.h"])}),
        "log": st.fixed_dictionaries({"format": st.sampled_from(["text", "json"])}),
        "proxy": st.fixed_dictionaries(
            {
                "addr": st.builds(":{}".format, st.integers(1, 1023)),
                "target": texts,
                "db": file_names,
                "passthrough": st.lists(texts, max_size=2),
            }
        ),
    },
)


# All or none, because a single one could equal another's default.
_two_ports: SearchStrategy[dict[str, int]] = st.just({}) | st.lists(ports, min_size=2, max_size=2, unique=True).map(
    lambda found: dict(zip(("HTTP_PORT", "RELAY_PORT"), found, strict=True))
)


@st.composite
def _nodes(draw: DrawFn, is_raft: bool) -> dict[str, Any]:
    """Draw NODES with different addresses, starting with this node."""
    found: dict[str, Any] = {}
    own = draw(addresses)
    others = draw(st.lists(addresses, max_size=3, unique=True))
    for address in [own, *(address for address in others if address != own)]:
        name = draw(node_names.filter(lambda name: name not in found))
        found[name] = draw(
            st.fixed_dictionaries(
                {"ADDRESS": st.just(address)},
                optional={
                    "URL": st.builds("https://{}.test:{}".format, words, ports),
                    "PUBLIC_URL": st.builds("https://{}.example".format, words),
                },
            )
        )
        found[name].update(draw(_two_ports))
        if is_raft:
            found[name].update(draw(st.sampled_from([{}, {"WITNESS": len(found) > 1}])))
    return found


_secret = st.text(min_size=32, max_size=50)
_secrets = _secret | st.lists(_secret, min_size=1, max_size=3)
_OPTIONAL = st.fixed_dictionaries(
    {},
    optional={
        "ENABLED": st.just(True),
        "RUN_PATH": paths("/run"),
        "RETENTION": seconds,
        "MAX_LAG": seconds,
        "ALLOW_OTHER": st.booleans(),
        "BINARY": texts,
        "FORWARDING": st.sampled_from(["forward", "redirect", "replay"]),
        "FORWARDING_TIMEOUT": seconds,
        "MAX_WAITING_REQUESTS": st.integers(min_value=1),
        "WRITES": st.lists(st.builds("/{}".format, texts), max_size=2),
        "READ_YOUR_WRITES_TIMEOUT": seconds,
    },
)


@st.composite
def litefs_settings(draw: DrawFn, data_root: str = "/data") -> dict[str, Any]:
    """Draw a valid LITEFS. Tests that run LiteFS with it choose `data_root`."""
    kind = draw(st.sampled_from(get_args(LeaderElectionMode)))
    members = draw(_nodes(kind == "raft"))
    this, *_ = members
    is_static = kind == "static"
    primary = draw(st.sampled_from(sorted(members)))
    raw = {
        "NODE": this,
        "NODES": members,
        "MOUNT_PATH": draw(paths("/mount")),
        "DATA_PATH": draw(paths(data_root)),
        "LEADER_ELECTION": kind,
        **({"PRIMARY": primary} if is_static else {}),
        **draw(_OPTIONAL),
    }
    raw |= draw(_two_ports)
    raw |= draw(st.fixed_dictionaries({"SECRET": _secrets}, optional={"LEASE_TTL": st.floats(1.3, 1e4)}))
    raw["LITEFS_YML"] = draw(_LITEFS_YML)
    return raw
