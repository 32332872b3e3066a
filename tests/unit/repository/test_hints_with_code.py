"""Each hint that prints code has a test that applies it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from tests.support.machine import ROOT
from tests.unit.deploy.review.test_hints import CASES

_ASSIGNMENT = re.compile(r"\b[A-Z][A-Z_]{3,}(\[\S*\])* [+|]?= ")
# The hints that are not in CASES, with the test that applies each.
OTHER_TESTS = {
    "_check_ipv6": "test_a_later_machine_with_ipv6",
    "_check_unsigned_storages W110": "test_the_hints_for_other_storages_change_no_url",
    "_check_variables E114": "test_one_refusal_whose_lines_are_enough",
    "_new_lines": "test_the_settings_file",
    "_sort_findings": "test_the_line_that_silences_a_check",
    "as_replaced_engine W117": "test_the_recipe_for_an_own_engine",
    "_check_huey_file E112": "test_an_instance_of_huey",
    "check_disabled_node": "test_a_node_with_debug_starts_no_server",
    "check_schedule W131": "test_the_lines_run_the_jobs",
    "check_workers W131": "test_the_lines_for_celery",
    "engine_hint": "test_the_hint_for_another_engine",
    "fix": "test_links_in_stored_text_and_their_fix",
    "maintenance_warnings": "test_the_hints_for_packages",
    "package_warnings": "test_the_hints_for_packages",
    "place_for_lines": "test_the_lines_can_be_pasted_into_any_settings",
    "read": "test_the_hint_for_missing_settings",
}
# These have a setting only as an example, or in the code that they edit.
NO_HINTS = {"_assignments", "_first_arguments", "_place_for_options", "without_machines"}


def hints_with_code() -> Iterator[str]:
    """Yield "FUNCTION ID" for each Finding with lines, and the name of each other function that prints a setting."""
    patterns = ("deploy/**/*.py", "checks/*.py", "conf.py")
    for path in (path for pattern in patterns for path in ROOT.glob(f"litefs_django/{pattern}")):
        source = path.read_text()
        if "Finding" not in source and not re.search(f"[\"'].*{_ASSIGNMENT.pattern}", source):
            continue
        for function in ast.walk(ast.parse(source)):
            if isinstance(function, ast.FunctionDef):
                yield from _hints_in(function)


def _hints_in(function: ast.FunctionDef) -> list[str]:
    nodes = list(ast.walk(function))
    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("Finding")]
    codes = [call.args[0] for call in calls if _has_lines(call)]
    if codes:
        return [f"{function.name} {it.value!s}" if isinstance(it, ast.Constant) else function.name for it in codes]
    texts = [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    return [function.name] if any(map(_ASSIGNMENT.search, texts)) else []


def _has_lines(finding: ast.Call) -> bool:
    return len(finding.args) > 3 or any(keyword.arg == "lines" for keyword in finding.keywords)


def test_each_hint_has_a_test() -> None:
    tested = {hint for case in CASES.values() for hint in case.hints}.union(OTHER_TESTS)
    # A function may compute the id.
    tested |= {hint.partition(" ")[0] for hint in tested}
    assert set(hints_with_code()) - tested - NO_HINTS == set()


def test_the_other_tests_exist() -> None:
    sources = "".join(path.read_text() for path in ROOT.glob("tests/**/test_*.py"))
    assert [name for name in OTHER_TESTS.values() if f"def {name}(" not in sources] == []
