"""Management commands for tests that need more than `Node.run_command`: stderr apart, input, or signals."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from io import StringIO
from typing import Any

from django.core.management import call_command
from django.test import override_settings

from tests.support.node import Node
from tests.support.verdicts import check_duration


def start(node: Node, *arguments: object, env: dict[str, str] | None = None, **options: Any) -> subprocess.Popen[str]:
    """Start a management command, by default with three pipes. `env` has additional variables."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-m", "django", *map(str, arguments)]
    return node.popen(command, env=node.variables() | (env or {}), **pipes | options)


def run(node: Node, *arguments: object, answer: str = "", **options: Any) -> tuple[int, str, str]:
    """Run a management command and type `answer`. Return its exit code, stdout and stderr."""
    with Running(node, *arguments, stderr=subprocess.PIPE, **options) as command:
        output, errors = command.process.communicate(answer, timeout=120)
    assert "Traceback" not in errors, errors
    return command.process.returncode, output, errors


def succeed(node: Node, *arguments: object, **options: Any) -> str:
    """Run a command that must exit with 0, and return its stdout."""
    code, output, errors = run(node, *arguments, **options)
    assert code == 0, f"exit code {code}\n{output}\n{errors}"
    return output


def fail(node: Node, *arguments: object, **options: Any) -> str:
    """Run a command that must exit with 1, and return its stderr."""
    code, output, errors = run(node, *arguments, **options)
    assert code == 1, f"exit code {code}\n{output}\n{errors}"
    return errors


def fail_with_traceback(node: Node, *arguments: object) -> str:
    """Run a command that must end with an exception, and return the last line of stderr."""
    with Running(node, *arguments, stderr=subprocess.PIPE) as command:
        _, errors = command.process.communicate(timeout=120)
    assert command.process.returncode == 1, errors
    last_line: str = errors.splitlines()[-1]
    return last_line


class Running:
    """A management command that runs in the background and is killed at the end of the block."""

    def __init__(self, node: Node, *arguments: object, **options: Any) -> None:
        self.process = start(node, *arguments, **{"stderr": subprocess.STDOUT, **options})

    def __enter__(self) -> Running:
        return self

    def __exit__(self, *error: object) -> None:
        with self.process:
            self.process.kill()

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Poll until the condition holds. Fail if the command has ended."""

        def holds() -> bool:
            with suppress(FileNotFoundError):
                return bool(condition())
            return False

        deadline = time.monotonic() + 100
        while not holds():
            assert self.process.poll() is None, f"It has ended before {what}: {self.process.communicate()}"
            assert time.monotonic() < deadline, f"Not within 100 s: {what}"
            time.sleep(0.001)
        assert self.process.poll() is None, f"It has ended, when {what}"

    def wait_for_question(self, question: str) -> None:
        """Wait until the output ends with `question`."""
        assert self.process.stdout is not None
        output = ""
        while not output.endswith(question):
            read = self.process.stdout.read(1)
            assert read, f"It has ended: {output}"
            output += read

    def end(self, answer: str = "") -> tuple[int, str]:
        """Type `answer`, wait for the command, and return its exit code and output."""
        output, _ = self.process.communicate(answer, timeout=60)
        return self.process.returncode, output

    def next_line(self, containing: str = "") -> str:
        """Return the next line of output that contains this text."""
        assert self.process.stdout is not None
        line: str = next((line for line in self.process.stdout if containing in line), "")
        assert line, f"It has ended: {self.process.wait()}"
        return line.rstrip("\n")


# litefs_check must end within seconds. On a busy machine Python's start takes some of them.
PROMPTLY = 20.0

Findings = list[dict[str, str]]


def check(node: Node, **litefs: Any) -> tuple[int, Findings]:
    """Run litefs_check with these changed settings. Return the exit code and the findings, which must be complete."""
    env = {"LITEFS_TEST_LITEFS": json.dumps(node.litefs | litefs)}
    since = time.monotonic()
    code, printed, errors = run(node, "litefs_check", "--format", "json", env=env)
    check_duration(time.monotonic() - since, below=PROMPTLY)
    assert errors == ""
    answer = json.loads(printed)
    found: Findings = answer["findings"]
    levels = [finding["level"] for finding in found]
    assert (answer["errors"], answer["warnings"]) == (levels.count("error"), levels.count("warning"))
    assert code == (1 if answer["errors"] else 0)
    assert all(finding.keys() == {"level", "subject", "message", "hint", "id", "rule"} for finding in found)
    assert all(finding["hint"] or finding["level"] == "ok" or finding["id"] for finding in found)
    return code, found


def of(found: Findings, subject: str) -> dict[str, str]:
    """Return the only finding on this subject."""
    (finding,) = (it for it in found if it["subject"] == subject)
    return finding


def level(found: Findings, subject: str) -> str:
    return of(found, subject)["level"]


def errors_in(found: Findings) -> list[str]:
    return [finding["message"] for finding in found if finding["level"] == "error"]


def status(node: Node, *arguments: str, **litefs: Any) -> tuple[int, str]:
    """Return the exit code and output of litefs_status on that node. It runs in this process."""
    stdout = StringIO()
    with override_settings(LITEFS={**node.litefs, **litefs}):
        try:
            call_command("litefs_status", *arguments, stdout=stdout)
        except SystemExit as end:
            return int(str(end.code)), stdout.getvalue()
    return 0, stdout.getvalue()


def status_json(node: Node, **litefs: Any) -> dict[str, Any]:
    code, printed = status(node, "--format", "json", **litefs)
    found: dict[str, Any] = json.loads(printed)
    assert code == (0 if found["healthy"] else 1)
    assert found["healthy"] is not bool(found["reasons"])
    return found


def reasons(node: Node, **litefs: Any) -> list[str]:
    return list(status_json(node, **litefs)["reasons"])
