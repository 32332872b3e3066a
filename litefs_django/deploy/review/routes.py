"""The site's URL patterns, and the functions behind their decorators."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from django.conf import settings
from django.urls import Resolver404, URLResolver, get_resolver, resolve
from django.utils.regex_helper import normalize

from litefs_django.checks.site_code import short_path


@dataclass(frozen=True)
class Route:
    """`file` is the URLconf that has the pattern, and `options` are the further arguments of the view."""

    file: str
    regex: str
    view: Any
    options: Mapping[str, Any]

    def path_for(self, value: str) -> str | None:
        """Return a path with this last argument, and 1 for the others. Return None if it does not reach the view."""
        with suppress(Resolver404, NotImplementedError, ValueError, TypeError):  # not each regex can be reversed
            template, names = normalize(self.regex)[-1]
            path = "/" + template % (dict.fromkeys(names, "1") | dict.fromkeys(names[-1:], value))
            if resolve(path).func is self.view:
                return path
        return None

    def functions(self) -> set[FunctionType]:
        """Return the view's decorators, its function or its methods."""
        found: set[FunctionType] = set()
        pending = [self.view]
        while pending:
            each = pending.pop()
            if type(each) is partial:  # isinstance() would evaluate a lazy object
                pending.append(each.func)
            elif type(each) is FunctionType and each not in found:
                found.add(each)
                pending += _wrapped_by(each)
        return found

    def calls(self, function: object) -> bool:
        """Return True if the view is this function, or refers to it by any name."""
        return any(each is function or any(it is function for it in _globals_of(each)) for each in self.functions())


def _wrapped_by(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it is empty
            yield cell.cell_contents
    for base in inspect.getmro(getattr(function, "view_class", object)):
        yield from vars(base).values()


def _globals_of(function: FunctionType) -> Iterator[object]:
    if function.__globals__.get("__name__") == "litefs_django.files.static":  # it calls Django's view in development
        return
    names = function.__code__.co_names
    for value in map(function.__globals__.get, names):
        yield value
        if type(value) is ModuleType:
            yield from map(vars(value).get, names)


def site_routes() -> Iterator[Route]:
    return _routes(get_resolver(getattr(settings, "SITE_URLCONF", None)), "", "", {})


def _routes(resolver: URLResolver, file: str, prefix: str, options: Mapping[str, Any]) -> Iterator[Route]:
    module = resolver.urlconf_module
    if isinstance(module, ModuleType) and getattr(module, "__file__", None):
        file = short_path(str(module.__file__), module.__name__)
    for each in resolver.url_patterns:
        regex = prefix + each.pattern.regex.pattern.removeprefix("^")
        if isinstance(each, URLResolver):
            yield from _routes(each, file, regex, {**options, **each.default_kwargs})
        else:
            keywords = each.callback.keywords if isinstance(each.callback, partial) else {}
            yield Route(file, regex, each.callback, {**keywords, **options, **each.default_args})
