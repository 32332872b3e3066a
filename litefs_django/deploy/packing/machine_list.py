"""Removes machines from the text of a settings file, and from a release (DESIGN.md, "Removed machines")."""

import ast
import io
import json
import re
import tarfile
from collections.abc import Collection, Iterator
from itertools import accumulate
from pathlib import Path, PurePosixPath

from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.release import MANIFEST, Release, digest

# Other settings, such as STORAGES, may also have a key that equals the name of a machine.
_KEYS_OF_NODES = ("MACHINES", "NODES", "PRIORITY", "PUBLIC_URL")
_LISTS_OF_NODES = ("MACHINES", "WITNESSES")
_BYTE_ORDER_MARK = "\ufeff"
_Span = tuple[ast.expr | ast.stmt, ast.expr | ast.stmt]  # the first and the last part


def copy_without_machines(archive: Path, target: Path, names: Collection[str]) -> Release:
    """Write a copy of the release to `target`, without these machines. Any version may have packed `archive`."""
    old = Release.read(archive)
    nodes = [name for name in old.nodes if name not in names]
    readers = [name for name in old.readers if name not in names]
    fingerprint = digest(old.fingerprint, nodes)
    fields = {"id": digest(old.id, nodes), "fingerprint": fingerprint, "nodes": nodes, "readers": readers}
    fields["reduced_from"] = old.id
    defined: set[str] = set()
    with tarfile.open(archive) as source, tarfile.open(target, "w:gz", compresslevel=3) as tar:
        for entry in source:
            path = PurePosixPath(entry.name)
            file = source.extractfile(entry)
            assert file is not None
            if entry.name == MANIFEST:
                text = json.dumps(json.load(file) | fields)
            elif entry.name == "fingerprint":
                text = fingerprint
            elif path.parts[0] in nodes and path.name.endswith("Caddyfile"):
                text = _without_peers(file.read().decode(), names)
            elif path.name == layout.SETTINGS_FILE:
                settings = file.read()
                defined.update(name for name in names if _defines_machine(ast.parse(settings), name))
                text = without_machines(settings.decode(), names)
            else:
                tar.addfile(entry, file)
                continue
            entry.size = len(text.encode())
            tar.addfile(entry, io.BytesIO(text.encode()))
    if computed := [name for name in names if name not in defined]:
        raise DeployError(
            f'Release {old.id} computes its machines, so {", ".join(computed)} cannot be removed. Write "MACHINES" in '
            "LITEFS_DEPLOY as a plain dictionary, and deploy first."
        )
    return Release.read(target)


def _without_peers(caddyfile: str, names: Collection[str]) -> str:
    """Remove each word with the address that release.py gives one of these peers. A witness is in no Caddyfile."""
    addresses = "|".join(rf"{re.escape(name)}\.(\w+\.)?{re.escape(layout.HOST_DOMAIN)}:\d+" for name in names)
    # A site's own template may add a scheme or quotes. The lookbehind keeps "old-web2" when "web2" leaves.
    return re.sub(rf"[ \t]*\S*(?<![\w.-])(?:{addresses})\S*", "", caddyfile)


def without_machines(text: str, names: Collection[str]) -> str:
    """Return the settings without these machines. The other lines keep their layout. Raise DeployError."""
    # ast counts bytes, and does not count a byte order mark.
    bom = _BYTE_ORDER_MARK if text.startswith(_BYTE_ORDER_MARK) else ""
    code = text.removeprefix(bom)
    module = ast.parse(code)
    source = code.encode()
    line_starts = [0, *accumulate(len(line) for line in source.splitlines(keepends=True))]

    def offsets(span: _Span) -> tuple[int, int]:
        first, last = span
        assert last.end_lineno is not None
        assert last.end_col_offset is not None
        start = line_starts[first.lineno - 1] + first.col_offset
        end = line_starts[last.end_lineno - 1] + last.end_col_offset
        return start, end

    # A tuple becomes a list, because `_cut` would take its parentheses, or the comma that makes it a tuple.
    for start, end in map(offsets, _tuples(module, names)):
        source = b"%b[%b]%b" % (source[:start], source[start + 1 : end - 1], source[end:])
    module = ast.parse(source.decode())
    spans = map(offsets, (*_assignments(module, _KEYS_OF_NODES, names), *_entries(module, _LISTS_OF_NODES, names)))
    # Cutting from the end keeps the other offsets valid.
    for start, end in sorted(spans, reverse=True):
        source = _cut(source, start, end)
    try:
        ast.parse(source)
    except SyntaxError:
        raise DeployError(
            f"Removing {', '.join(names)} would make the settings invalid. Write each machine's entry and its "
            "comma on one line, and deploy first."
        ) from None
    return bom + source.decode()


def _cut(source: bytes, start: int, end: int) -> bytes:
    """Remove these bytes and their comma. If at most a comment remains on the line, remove the line."""
    # The offsets of ast exclude the parentheses around an expression. Comments may precede the closing ones.
    before = re.sub(rb"\([( \t]*\Z", b"", source[:start])
    after = re.sub(rb"\A(\s|#[^\r\n]*[\r\n]|\))*\)", b"", source[end:])
    after = re.sub(rb"\A\s*,[ \t]*", b"", after)
    start_of_line = re.split(rb"[\r\n]", before)[-1]
    end_of_line = re.match(rb"[ \t]*(#[^\r\n]*)?(\r\n?|\n)", after)
    if end_of_line and not start_of_line.strip():
        return before.removesuffix(start_of_line) + after[end_of_line.end() :]
    return before + after


def _defines_machine(module: ast.Module, name: str) -> bool:
    return any(_entries(module, ["MACHINES"], [name])) or any(_assignments(module, ["MACHINES"], [name]))


def _assignments(module: ast.Module, keys: Collection[str], names: Collection[str]) -> Iterator[_Span]:
    """Yield the statements with one of the keys and one of the names, like LITEFS["NODES"][NAME]["PRIORITY"] = 0."""
    for statement in module.body:
        parts = ast.walk(statement.targets[0]) if isinstance(statement, ast.Assign) else ()
        used = [part.slice for part in parts if isinstance(part, ast.Subscript)]
        if any(_is_named(key, names) for key in used) and any(_is_named(key, keys) for key in used):
            yield statement, statement


def _entries(module: ast.Module, keys: Collection[str], names: Collection[str]) -> Iterator[_Span]:
    """Yield the machines' entries in the dictionaries and lists that have one of these keys."""
    for node in ast.walk(module):
        for _, machines in _items(node, keys):
            yield from _items(machines, names)
            if isinstance(machines, ast.List):
                yield from ((name, name) for name in machines.elts if _is_named(name, names))


def _tuples(module: ast.Module, names: Collection[str]) -> Iterator[_Span]:
    """Yield the tuples of machines that have one of these names."""
    for node in ast.walk(module):
        for _, machines in _items(node, _LISTS_OF_NODES):
            if isinstance(machines, ast.Tuple) and any(_is_named(name, names) for name in machines.elts):
                yield machines, machines


def _items(node: ast.AST, keys: Collection[str]) -> list[tuple[ast.expr, ast.expr]]:
    """Return the items with these keys, if the node is a dictionary."""
    items = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
    return [(key, value) for key, value in items if key and _is_named(key, keys)]


def _is_named(node: ast.AST, names: Collection[str]) -> bool:
    return isinstance(node, ast.Constant) and node.value in names
