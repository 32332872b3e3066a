"""Finds the lines of a site's settings that give a value for development, although the machines turn DEBUG off."""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from litefs_django.deploy import node_settings

_REPLACED = {"DEBUG", "SECRET_KEY", "ALLOWED_HOSTS", "STATIC_ROOT", *node_settings.HTTPS}  # on the machines
_NAMES_A_MODE = re.compile(r"\b\w*(ENV|MODE|PROD|DEV)")
_VARIABLE = re.compile(r"[A-Z][A-Z0-9_]+")
# A *switch* is a name or an expression that chooses DEBUG. These names also appear in unrelated settings.
_NO_SWITCH = re.compile(r"DEBUG|os|sys|socket|env|environ|getenv|config|bool|int|str|\w+_(DIR|ROOT|PATH)")


def reading_debug(modules: Mapping[Path, ast.Module]) -> Iterator[tuple[Path, int]]:
    """Yield the file and the number of each line that reads DEBUG."""
    for path, module in modules.items():
        for node in ast.walk(module):
            if isinstance(node, ast.Name) and node.id == "DEBUG" and isinstance(node.ctx, ast.Load):
                yield path, node.lineno


def sharing_the_condition(modules: Mapping[Path, ast.Module]) -> Iterator[tuple[Path, int]]:
    """Yield the lines in which the condition that chooses DEBUG also chooses other settings."""
    switches: set[str] = set()
    for path, module in modules.items():
        for statement, condition in _choices_of_debug(module):
            switches |= _switches(condition)
            if not _is_replaced(statement):
                yield path, statement.lineno
    for path, module in modules.items():
        for statement in module.body:
            if not _is_replaced(statement, switches) and switches & _switches(statement):
                yield path, statement.lineno


def _choices_of_debug(module: ast.Module) -> Iterator[tuple[ast.stmt, ast.expr]]:
    """Yield each statement that makes DEBUG depend on a condition, with that condition."""
    for node in ast.walk(module):
        if not isinstance(node, ast.If | ast.Assign):
            continue
        source = ast.unparse(node)
        if not re.search(r"^\s*DEBUG =", source, re.MULTILINE):
            continue
        if isinstance(node, ast.If):
            yield node, node.test
        elif _NAMES_A_MODE.search(source):
            yield node, node.value


def _switches(node: ast.AST) -> set[str]:
    """Return the names and the environment variables that this code reads, and its calls and comparisons."""
    found = set()
    for part in ast.walk(node):
        if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load):
            found.add(part.id)
        elif isinstance(part, ast.Constant) and isinstance(part.value, str) and _VARIABLE.fullmatch(part.value):
            found.add(part.value)
        elif isinstance(part, ast.Call | ast.Compare):
            found.add(ast.unparse(part))
    return {name for name in found if not _NO_SWITCH.fullmatch(name)}


def _is_replaced(statement: ast.stmt, switches: Collection[str] = ()) -> bool:
    """Return True if the statement sets only `switches`, and settings that the machines replace anyway."""
    if isinstance(statement, ast.If):
        return all(_is_replaced(inner, switches) for inner in (*statement.body, *statement.orelse))
    if isinstance(statement, ast.Assign):
        return set(map(ast.unparse, statement.targets)) <= _REPLACED.union(switches)
    return isinstance(statement, ast.Pass)
