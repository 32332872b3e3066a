"""The terminal of a deploy: steps with their times, warnings, and questions."""

import shlex
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from django.core.management.base import OutputWrapper

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.repetitions import Repetitions

_NEEDS_APPROVAL = "Stopped, because this can lose data. Confirm it in a terminal, or add --accept-data-loss."


class Console:
    """The command's output and input. `note` is thread-safe. Unless `is_interactive`, the user has passed --noinput."""

    options: Sequence[str] = ()  # those that choose the deployment, for `command`
    accepts_data_loss = False  # True if the user has passed --accept-data-loss

    def __init__(self, stdout: OutputWrapper, stderr: OutputWrapper, *, is_interactive: bool, verbosity: int) -> None:
        self.is_interactive = is_interactive
        self.may_repeat = True  # for the advice after Ctrl-C; False once `Cluster` has stored the intent as done
        self.verbosity = verbosity
        self._stdout = stdout
        self._stderr = stderr
        self._is_line_open = False  # True while the line of a step or a question lacks its end
        self._warnings: set[str] = set()
        self.repetitions = Repetitions()  # only a deploy replaces it with one that knows texts
        self._lock = threading.Lock()  # for `_stdout` and `_is_line_open`

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Print the title, and after the block its time."""
        began = time.monotonic()
        if self.verbosity:
            self._write(f"{title}...", is_line_open=True)
        outcome = "failed after "
        try:
            yield
            outcome = ""
        except KeyboardInterrupt:
            outcome = "interrupted after "
            raise
        finally:
            if self.verbosity:
                self._write(f" {outcome}{time.monotonic() - began:.1f} s", continues=True)

    def announce(self, domain: str, file: str) -> None:
        """Name the site on stderr: stdout may be the output of a command like dumpdata."""
        # Django would print it in the color of an error.
        self._stderr.write(f"Site: {domain} ({file})", style_func=lambda text: text)
        self._stderr.flush()

    def command(self, *arguments: str) -> str:
        """Return a command for the user to paste, which acts on the same deployment as this one."""
        # The options come first, because all that follows `manage` belongs to the management command.
        return shlex.join(["litefs_deploy", *self.options, *arguments])

    def note(self, text: str) -> None:
        self._write(text)

    def warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._write(f"Warning: {text}")

    def warn_if_new(self, text: str, label: str = "") -> None:
        """Print a warning unless the last deploy has had it, too. `label` then stands for it in the last lines."""
        if self.repetitions.is_new(text):
            self.warn_once(text)
        else:
            self.repetitions.omit(text, label)

    def choose(self, words: Collection[str]) -> str:
        """Ask until the user types one of these words, and return it."""
        while True:
            try:
                answer = self._read_answer(f"Type {' or '.join(words)}: ")
            except EOFError:
                raise DeployError("Canceled.") from None
            if answer in words:
                return answer

    def ask(self, question: str) -> bool:
        """Return the user's answer. Raise DeployError without a terminal."""
        try:
            return self._read_answer(f"{question}? [y/N] ") in ("y", "yes")
        except EOFError:
            raise DeployError("There is no terminal for this question. Add --noinput.") from None

    def agrees(self, question: str) -> bool:
        """Like `ask`, but return False with --noinput or without a terminal."""
        try:
            return self.is_interactive and self.ask(question)
        except DeployError:
            return False

    def confirm(self, question: str) -> None:
        """Raise DeployError unless the user agrees, or has passed --noinput."""
        if self.is_interactive and not self.ask(question):
            raise DeployError("Canceled.")

    def confirm_loss(self, question: str) -> None:
        """Raise DeployError unless the user agrees, or has passed --accept-data-loss. --noinput is not enough."""
        if self.accepts_data_loss:
            self.note(f"{question}? Yes, by --accept-data-loss.")
        else:
            self._require_yes(question, f"{question}?\n{_NEEDS_APPROVAL}")

    def insist(self, problem: str, question: str) -> None:
        """Raise DeployError with the problem unless the user agrees in a terminal. No option is enough."""
        self._require_yes(f"{problem}\n{question}", problem)

    def _require_yes(self, question: str, refusal: str) -> None:
        """Raise DeployError unless the user agrees. `refusal` is its message if nobody can answer."""
        if not self.is_interactive:
            raise DeployError(refusal)
        try:
            is_agreed = self.ask(question)
        except DeployError:
            raise DeployError(refusal) from None
        if not is_agreed:
            raise DeployError("Canceled.")

    def _read_answer(self, prompt: str) -> str:
        self._write(prompt, is_line_open=True)
        try:
            return input().strip().lower()
        finally:
            with self._lock:
                self._is_line_open = False  # the terminal has shown the user's Enter

    def _write(self, text: str, *, is_line_open: bool = False, continues: bool = False) -> None:
        """Print a line. Unless the text `continues` the open line, end that one first."""
        with self._lock:
            start = "\n" if self._is_line_open and not continues else ""
            self._stdout.write(f"{start}{text}", ending="" if is_line_open else "\n")
            self._stdout.flush()
            self._is_line_open = is_line_open
