"""Finds calls in source code that get a path in MEDIA_ROOT. The visit runs no form, task or command."""

from __future__ import annotations

import ast
import os
import re
import warnings
from collections.abc import Iterator, Set
from pathlib import Path

from django.apps import apps
from django.conf import settings

from litefs_django.checks.media_root import upload_name
from litefs_django.deploy.review.app_checks import stores_uploads

_NAME = "MEDIA_ROOT"
_NOT_SERVING = re.compile(r"(^|/)(tests?|migrations|docs|conftest)\b|(^|/)test_|settings")
_USES_FILE = re.compile(
    r"open|read|write|save|dump|export|extract|copy|rename|unlink|rmtree|getsize|canvas|doctemplate"
    r"|^(load|to_)|(move|file|output)$|^(run|call|check_call|system)$",
    re.IGNORECASE,
)
_LISTS = {"glob", "iglob", "rglob", "iterdir", "listdir", "scandir", "walk"}
_SHORTENS = {"basename", "relpath", "relative_to"}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def find_calls(root: Path) -> dict[str, str]:
    """Return a description for each place like "shop/views.py:12". `root` is the deployed directory."""
    if not stores_uploads():
        return {}
    found = {}
    for name, path in _sources(root).items():
        for call in _calls_in(_parse(path), {_NAME}):
            place = f"{name}:{call.lineno}"
            found[place] = f"{place} calls {_name_of(call.func)}() in MEDIA_ROOT"
    return found


def _sources(root: Path) -> dict[str, Path]:
    """Of other apps, read only the views. Their other code often has MEDIA_ROOT only as a default."""
    own = [path for path in root.rglob("*.py") if not _NOT_SERVING.search(path.relative_to(root).as_posix())]
    sources = {os.path.relpath(path): path for path in own}
    for app in apps.get_app_configs():
        path = Path(app.path, "views.py")
        if root not in path.parents:
            sources[f"{app.name}/views.py"] = path
    return sources


def _parse(path: Path) -> ast.Module:
    try:
        source = path.read_bytes()
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source if _NAME.encode() in source else "")
    except (OSError, SyntaxError, ValueError):  # the site cannot run it either
        return ast.parse("")


def _calls_in(scope: ast.AST, inherited: Set[str]) -> Iterator[ast.Call]:
    """`inherited` has the names that stand for a path in MEDIA_ROOT."""
    nodes = list(_without_function_bodies(scope))
    paths = _path_names(scope, inherited)
    is_tidying = any(_name_of(node) in ("rmdir", "removedirs") for node in nodes)
    for node in nodes:
        if isinstance(node, _FUNCTIONS):
            yield from _calls_in(node, paths)
        elif isinstance(node, ast.Call):
            is_use = _uses_file(node) or (_name_of(node.func) in _LISTS and not is_tidying)
            if is_use and not _is_of_storage(node) and any(_is_path(it, paths) for it in ast.iter_child_nodes(node)):
                yield node


def _without_function_bodies(scope: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(scope):
        yield node
        if not isinstance(node, _FUNCTIONS):
            yield from _without_function_bodies(node)


def _path_names(scope: ast.AST, inherited: Set[str]) -> set[str]:
    """Add the imports and variables of this scope that hold such a path, and the functions that return one."""
    paths = set(inherited)
    for node in _without_function_bodies(scope):
        match node:
            case ast.alias(name=name, asname=str(alias)) if name == _NAME:
                paths.add(alias)
            case (
                ast.Assign(targets=[target, *_], value=value) | ast.AnnAssign(target=target, value=ast.expr() as value)
            ):
                if _name_of(target) and _is_path(value, paths):
                    paths.add(_name_of(target))
            case ast.FunctionDef():
                inner = _path_names(node, paths)
                if any(isinstance(each, ast.Return) and _is_path(each, inner) for each in ast.walk(node)):
                    paths.add(node.name)
    return paths


def _is_path(node: ast.AST, paths: Set[str]) -> bool:
    parts = list(ast.iter_child_nodes(node))
    if any(map(_names_kept_directory, parts)):
        return False
    if isinstance(node, ast.Call) and (_uses_file(node) or _is_of_storage(node) or _name_of(node.func) in _SHORTENS):
        return False
    if isinstance(node, ast.Attribute) and _name_of(node.value) != "self":  # os.path is not the variable `path`
        return node.attr == _NAME or _is_path(node.value, paths)
    return _name_of(node) in paths or any(_is_path(each, paths) for each in parts)


def _names_kept_directory(node: ast.AST) -> bool:
    if not isinstance(node, ast.Constant) or not re.fullmatch(r"[\w./-]{1,200}", str(node.value)):
        return False
    root = settings.MEDIA_ROOT
    return upload_name(root) is not None and upload_name(f"{root}/{node.value!s}") is None


def _uses_file(call: ast.Call) -> bool:
    return bool(_USES_FILE.search(_name_of(call.func)))


def _is_of_storage(call: ast.Call) -> bool:
    """The deployed storage accepts such a path, and another storage has its own check."""
    return any(_name_of(each).lower().endswith("storage") for each in ast.walk(call.func))


def _name_of(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""
