"""BIND as the DNS provider of one zone, with RFC 2136. Start it only in a network namespace without a way out."""

from pathlib import Path

from tests.support.requirements import require_program

SECRET = "c2VjcmV0IG9mIHRoZSB0ZXN0cycgem9uZSwgMzIgYi4="
TOKEN = f"hmac-sha256:site:{SECRET}"
READ_ONLY_TOKEN = f"hmac-sha256:reader:{SECRET}"


def named_command(directory: Path, zone: str, records: str, address: str, *, listens_on: str = "any") -> list[str]:
    """Write the configuration, and return the command. `records` are lines of a zone file."""
    require_program("named")
    directory.mkdir()
    keys = "".join(f'key {name} {{ algorithm hmac-sha256; secret "{SECRET}"; }};\n' for name in ("site", "reader"))
    (directory / "zone").write_text(
        f"$TTL 3600\n@ SOA ns root.invalid. 1 1d 1h 1w 5\n@ NS ns\nns A {address}\n{records}\n"
    )
    (directory / "named.conf").write_text(
        f'options {{ directory "{directory}"; pid-file none; session-keyfile none; recursion no; notify no;\n'
        f"listen-on {{ {listens_on}; }}; allow-transfer {{ any; }}; dnssec-validation no; }};\ncontrols {{ }};\n"
        f'{keys}zone "{zone}" {{ type primary; file "zone"; allow-update {{ key site; }}; }};\n'
    )
    return ["named", "-g", "-n", "1", "-c", str(directory / "named.conf")]
