"""Searches source code for patches, and for private names of other packages."""

import ast
import re
from collections.abc import Iterator
from pkgutil import resolve_name

_PRIVATE = re.compile(r"_(?!_|litefs)[A-Za-z]\w*")
_DOCUMENTED = {"_asdict", "_replace", "_exit", "_meta", "_base_manager", "_default_manager"}
_INTERPRETER = re.compile(r"sys\.(addaudithook|getrefcount|meta_path|set\w+)")
_RELEVANT = (ast.Attribute, ast.Call, ast.ClassDef, ast.FunctionDef, ast.Import, ast.ImportFrom, ast.Subscript)
_BY_NAME = ("getattr", "hasattr", "setattr", "delattr")


class Module:
    """`imports` has the full name of everything that the module imports from other packages."""

    def __init__(self, source: str) -> None:
        self.lines = source.split("\n")
        self.nodes: list[ast.AST] = [node for node in ast.walk(ast.parse(source)) if isinstance(node, _RELEVANT)]
        self.classes = [node for node in self.nodes if isinstance(node, ast.ClassDef)]
        self.imports: dict[str, str] = {}
        self.imported_paths: list[str] = []
        for node in self.nodes:
            if isinstance(node, ast.Import | ast.ImportFrom):
                self._add_import(node)

    def _add_import(self, node: ast.Import | ast.ImportFrom) -> None:
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        for alias in node.names:
            path = prefix + alias.name
            if path.startswith("litefs_django"):
                continue
            self.imported_paths.append(path)
            if alias.asname:
                self.imports[alias.asname] = path
            else:
                first = alias.name.partition(".")[0]
                # A second import of a name is for a later version of the package.
                self.imports.setdefault(first, prefix + first)

    def foreign_name(self, node: ast.expr) -> str:
        """Return the full name of an expression like `base.Handler`, or "" if it begins with no foreign import."""
        if isinstance(node, ast.Name):
            return self.imports.get(node.id, "")
        if isinstance(node, ast.Attribute):
            owner = self.foreign_name(node.value)
            return f"{owner}.{node.attr}" if owner else ""
        return ""


def patches(module: Module) -> Iterator[str]:
    """Yield a name like "Owner.attribute" for each change of another package."""
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and _is_patch(module, node):
            owner = ast.unparse(node.value).rpartition(".")[2].removesuffix(")")
            yield f"{owner}.{node.attr}"
        elif isinstance(node, ast.Call) and _is_call_of(node, "setattr", "delattr"):
            owner = module.foreign_name(node.args[0])
            if owner:
                name = ast.unparse(node.args[1]).strip("'")
                yield f"{owner.rpartition('.')[2]}.{name}"


def _is_patch(module: Module, node: ast.Attribute) -> bool:
    if isinstance(node.ctx, ast.Load):
        return bool(_INTERPRETER.fullmatch(module.foreign_name(node)))
    if node.attr == "__module__":  # of a replacement
        return False
    # mypy knows the type of a variable, and demands this comment.
    replaces_method = "method-assign" in module.lines[node.lineno - 1]
    return replaces_method or node.attr == "__class__" or bool(module.foreign_name(node))


def private_names(module: Module, package: list[Module]) -> set[str]:
    names = {part for path in module.imported_paths for part in path.split(".")}
    own_uses: set[ast.AST] = set()
    uses = {node: _accessed_name(node) for node in module.nodes}
    for each in module.classes:
        own, foreign = _members(each, module, package)
        names |= own & foreign
        own_uses.update(node for node in ast.walk(each) if uses.get(node) in own)
    functions = {node.name for node in module.nodes if isinstance(node, ast.FunctionDef)}
    for node, name in uses.items():
        is_imported = isinstance(node, ast.Attribute) and module.foreign_name(node)
        if is_imported or (node not in own_uses and name not in functions):
            names.add(name)
    return set(filter(_PRIVATE.fullmatch, names)) - _DOCUMENTED


def _accessed_name(node: ast.AST) -> str:
    """Return "b" for `a.b`, `getattr(a, "b")` and `vars(a)["b"]`."""
    match node:
        case ast.Attribute(attr=name):
            return name
        case ast.Call(args=[_, ast.Constant(value=str(name)), *_]) if _is_call_of(node, *_BY_NAME):
            return name
        case ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
    return ""


def _is_call_of(node: ast.Call, *names: str) -> bool:
    return isinstance(node.func, ast.Name) and node.func.id in names


def _members(definition: ast.ClassDef, module: Module, package: list[Module]) -> tuple[set[str], set[str]]:
    """Return the names that a class gets from our code, and those that it inherits from other packages."""
    own = set(_defined_names(definition))
    foreign: set[str] = set()
    for base in definition.bases:
        if path := module.foreign_name(base):
            foreign.update(dir(resolve_name(path)))
            continue
        name = ast.unparse(base).partition("[")[0].rpartition(".")[2]
        for other in package:
            for parent in other.classes:
                if parent.name == name and parent is not definition:
                    more_own, more_foreign = _members(parent, other, package)
                    own |= more_own
                    foreign |= more_foreign
    return own, foreign


def _defined_names(definition: ast.ClassDef) -> Iterator[str]:
    for node in ast.walk(definition):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                yield name
            case ast.Assign(targets=targets):
                yield from (each.id for each in targets if isinstance(each, ast.Name))
            # In a subclass, an annotation without a value may describe an inherited attribute.
            case ast.AnnAssign(target=ast.Name(id=name)) if node.value or not definition.bases:
                yield name
