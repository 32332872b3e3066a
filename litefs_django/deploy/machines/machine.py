"""One machine, which the system's ssh reaches. It runs the functions in as_root/ for one site, as root."""

import io
import json
import re
import shlex
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

from litefs_django.deploy.common.task_results import read_result
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.layout import SiteLayout, offline_variables
from litefs_django.deploy.machines.cluster_status import Status
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.release import MANIFEST, Release
from litefs_django.health.rules import Problem
from litefs_django.system.json_records import from_json
from litefs_django.system.threads import Loop

_AS_ROOT_DIRECTORY = Path(__file__).parents[1] / "as_root"
SCRIPT = "\n".join(
    (_AS_ROOT_DIRECTORY / f"{name}.sh").read_text("utf-8") for name in ("machine", "neighbours", "packages", "caddy")
)
_OPTIONS = ("BatchMode=yes", "ConnectTimeout=5", "ServerAliveInterval=3", "ServerAliveCountMax=5", "ControlPersist=no")
_BEGIN = "litefs_deploy output:"  # the line between the output of a login script and that of a command
# Prints that line, unless the user has a terminal, and runs the command.
_FRAME = f'[ -t 1 ] || echo {_BEGIN}; unset BASH_ENV; exec "$@"'
_AS_ROOT = 'if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n "$@"; fi'
# The script and its arguments arrive on stdin, so no other user or log sees them. The rest of stdin is data.
# Its size comes first, because bash makes a system call for each byte if it reads up to a delimiter.
_READ_SCRIPT = 'LC_ALL=C; read -r size && read -r -N "$size" script'
_RUN_SCRIPT = ("bash", "--norc", "-c", f'echo {_BEGIN} >&2; {_READ_SCRIPT} && eval "$script"')
_HEARTBEAT = 5.0  # seconds
_SSH_FAILED = 255  # the exit code for ssh's own errors


def resolve_destination(destination: str) -> str:
    """Return the IP address that ssh connects to, preferably IPv4. Raise Unreachable."""
    try:
        configuration = subprocess.run(["ssh", "-G", "--", destination], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise DeployError("litefs_deploy needs ssh, which is not on PATH. Install OpenSSH.") from None
    if configuration.returncode:
        raise DeployError(f"ssh does not accept {destination!r}: {configuration.stderr.strip()}")
    options = {}
    for line in configuration.stdout.splitlines():
        name, _, value = line.partition(" ")
        options[name] = value
    host = options["hostname"]
    try:
        answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise Unreachable(f"Cannot resolve {host} ({error}). Correct the host name.") from error
    # Each answer begins with its family, and AF_INET is less than AF_INET6.
    *_, socket_address = min(answers)
    return str(socket_address[0])


class Call(NamedTuple):
    """A function of machine.sh with its arguments, and its input."""

    words: tuple[str, ...]
    data: bytes = b""

    @classmethod
    def of_task(cls, release: str, name: str, arguments: Mapping[str, object]) -> Call:
        """Return the call of a function of on_machine/tasks.py in this release."""
        words = ("run", release, "python", "manage.py", "litefs_deploy", f"--task={name}")
        return cls(words, json.dumps(arguments).encode())


class Machine:
    """Calls the functions of machine.sh: `ask` for those that only read, and `change` for those that need the lock.

    `facts` is the last result of `read_facts`. All methods raise DeployError, or Unreachable.
    """

    def __init__(self, name: str, destination: str, *, is_witness: bool, layout: SiteLayout | None = None) -> None:
        self.name = name
        self.destination = destination
        self.is_witness = is_witness
        self.layout = layout or SiteLayout()
        self.facts = Facts()
        self.resolved_address: str | None = None  # None until `resolve` has succeeded
        self._token = ""  # of the lock, once this command has it
        self._control_path = "none"  # ssh's ControlPath: with the lock, the socket of its connection
        self._has_site_files = False  # True once `install_site_files` has run under this lock

    def __str__(self) -> str:
        return f"{self.name} ({self.destination})"

    def for_neighbour(self, site: str) -> Machine:
        """Return this machine as a node of another site, without its lock."""
        facts = self.facts.neighbours[site]
        other = Machine(facts.node, self.destination, is_witness=False, layout=SiteLayout(site, facts.relay_port))
        other.facts = facts
        other.resolved_address = self.resolved_address
        return other

    @property
    def manage_command(self) -> tuple[str, ...]:
        """manage.py of the current release, as the site's user."""
        return f"{self.layout.CURRENT}/run", "python", "manage.py"

    def resolve(self) -> str:
        """Return the IP address. Only the first successful call looks it up."""
        if self.resolved_address is None:
            self.resolved_address = resolve_destination(self.destination)
        return self.resolved_address

    @property
    def address(self) -> str:
        return self.resolve()

    @property
    def is_locked_by_other(self) -> bool:
        return self.facts.is_locked and not self._token

    def command(self, *remote: str, options: tuple[str, ...] = ("-T",)) -> list[str]:
        """Return the command line of ssh that runs a program as root. `options` are for ssh."""
        settings = [f"-o{option}" for option in (*_OPTIONS, f"ControlPath={self._control_path}")]
        line = shlex.join(["sh", "-c", _AS_ROOT, "sh", "sh", "-c", _FRAME, "sh", *remote])
        return ["ssh", *options, *settings, "--", self.destination, line]

    def lock(self, token: str, owner: str, stack: ExitStack) -> None:
        """Keep other deploys away until `stack` closes. Later calls use the same connection."""
        # The path of a socket is limited to about 100 bytes, and TMPDIR is long on macOS.
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
        self._control_path = f"{directory}/ssh"
        errors = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        command = self.command(*_RUN_SCRIPT, options=("-T", "-oControlMaster=yes"))
        # In its own session, so that Ctrl-C leaves the order of the end to this process.
        process = subprocess.Popen(
            command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
        )
        stack.callback(_end, process)
        _send(process, _script(self.layout, "hold_lock", token, owner))
        self._await_lock(process, errors)
        self._token = token
        self._has_site_files = False  # a reboot removes the program, and another deploy may have replaced it
        # The machine ends the lock if these lines stop.
        heartbeat = Loop("deploy-lock", lambda: _send(process, b"\n"), _HEARTBEAT).start()
        stack.callback(heartbeat.stop)

    def _await_lock(self, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        """Read the answer of `hold_lock`. A login script may print other lines before it."""
        assert process.stdout is not None
        printed = b""
        for line in process.stdout:
            if line.startswith(b"lock taken"):
                return
            if line.startswith(b"locked by"):
                holder = line.decode(errors="replace").strip()
                raise DeployError(f"Another deploy is running: {self.name} is {holder}. Wait until it ends.")
            printed += line
        raise self._as_error(process.wait(), errors, printed)

    def read_facts(self) -> None:
        self._store_facts(self.ask("facts"))

    def change_and_read_facts(self, function: str, *arguments: str, data: bytes = b"") -> None:
        """Like `change` and then `read_facts`, in one call of ssh."""
        self._store_facts(self.change("then_facts", function, *arguments, data=data))

    def _store_facts(self, text: str) -> None:
        facts = Facts.parse(text)
        if not facts.os:
            raise DeployError(f"{self} does not run commands. Check its login scripts. It has printed: {text}")
        self.facts = facts

    def read_status(self) -> Status:
        """Return the result of litefs_status. If that cannot run, the status has only this problem."""
        failure = Status(problems=[Problem(f"litefs_status fails on {self.name}.")])
        if not self.facts.current:
            return failure
        output = self.call("status", self.facts.current, may_fail=True)
        try:
            # The site may print other lines before it.
            content = dict(json.loads(output.splitlines()[-1]))
        except ValueError, IndexError, TypeError:
            return failure
        return from_json(Status, content) if content else failure

    def read_release(self, id: str) -> Release:
        return Release.parse(self.call("release_file", id, MANIFEST))

    def find_failing_ports(self, targets: Iterable[str]) -> dict[str, str]:
        """Connect from this machine to each ADDRESS/PORT. Map those that fail to "refused" or "blocked"."""
        failures = {}
        for line in self.ask("failing_ports", *targets).splitlines():
            target, _, reason = line.partition(" ")
            failures[target] = reason
        return failures

    def ask(self, function: str, *arguments: str) -> str:
        """Call a function that changes nothing, and return its output."""
        return self.call(function, *arguments).decode(errors="replace").strip()

    def change(self, function: str, *arguments: str, data: bytes | Path = b"") -> str:
        """Call a function while this deploy has the lock. `data` is its input."""
        return self.call("locked", self._token, function, *arguments, data=data).decode(errors="replace").strip()

    def change_files(self, function: str, *arguments: str, data: bytes | Path = b"") -> str:
        """Like `change`, for a function that runs the program in on_machine/site_files/."""
        self.install_site_files()
        return self.change(function, *arguments, data=data)

    def install_site_files(self) -> None:
        """Give the machine this version of that program, once for each lock."""
        if not self._has_site_files:
            self.change("install_site_files", data=own_package.make_site_files())
            self._has_site_files = True

    def download(self, output: IO[bytes], function: str, *arguments: str) -> None:
        """Write the output of a function that changes nothing to a file. A dead connection holds no lock.

        Raise Unreachable if the deploy has lost its lock during the transfer. Unlocking deletes the temporary files.
        """
        self.call(function, *arguments, output=output)
        self.change("true")

    def manage(self, *arguments: str, release: str = "") -> str:
        """Run a management command of this release, or of the current one, while this deploy has the lock."""
        return self.change("run", release or self.facts.current, "python", "manage.py", *arguments)

    def task(self, release: str, name: str, /, **arguments: object) -> Any:
        """Return the result of a function of on_machine/tasks.py in this release."""
        call = Call.of_task(release, name, arguments)
        return read_result(self.change(*call.words, data=call.data))

    def ask_task(self, release: str, name: str, /, **arguments: object) -> Any:
        """Like `task`, for one that only reads. It needs no lock."""
        call = Call.of_task(release, name, arguments)
        return read_result(self.call(*call.words, data=call.data).decode(errors="replace"))

    def task_on_copies(self, release: str, directory: Path, name: str, /, **arguments: object) -> Any:
        """Like `task`, with the plain databases in this directory in place of those on the mount."""
        data = json.dumps(arguments).encode()
        variables = [f"{name}={value}" for name, value in offline_variables(directory).items()]
        command = ("python", "manage.py", "litefs_deploy", f"--task={name}")
        return read_result(self.change("run", release, "env", *variables, *command, data=data))

    def call(
        self,
        function: str,
        *arguments: str,
        data: bytes | Path = b"",
        may_fail: bool = False,
        output: IO[bytes] | None = None,
    ) -> bytes:
        """Call a function with `data` as its input. Return its output, or write that to `output`.

        With `may_fail`, only a failure of ssh itself raises an error.
        """
        printed = io.BytesIO()
        with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as errors:
            size = len(data) if isinstance(data, bytes) else data.stat().st_size
            stdin.write(_script(self.layout, function, *arguments, input_size=size))
            with io.BytesIO(data) if isinstance(data, bytes) else data.open("rb") as source:
                shutil.copyfileobj(source, stdin)
            stdin.seek(0)
            command = self.command(*_RUN_SCRIPT, options=("-T", "-oControlMaster=no"))
            code = _run(command, output or printed, stdin=stdin, stderr=errors)
            if code == _SSH_FAILED or (code and not may_fail):
                raise self._as_error(code, errors, printed.getvalue())
        return printed.getvalue()

    def run(self, *remote: str, output: IO[bytes]) -> int:
        """Run a program, and return its exit code. It shares stdin and stderr with this process."""
        return _run(self.command(*remote), output)

    def _as_error(self, code: int, errors: IO[bytes], output: bytes) -> DeployError:
        errors.seek(0)
        text = _after_login(errors.read()) or _after_login(output)
        if code == _SSH_FAILED:
            return self._as_ssh_error(text)
        if text.rpartition("\n")[2].startswith(("sudo:", "sudo-rs:")) or "sudo: not found" in text:
            return DeployError(f"{self}: {text}. Use root, or a user who may run sudo without a password.")
        # Django on this computer puts the same prefix before the whole message.
        reason = text.replace("CommandError: ", "") or f"exit code {code}"
        return DeployError(f"On {self.name}:\n{reason}")

    def _as_ssh_error(self, text: str) -> DeployError:
        """Return the error with its fix. ssh has one exit code for all failures, so only its text tells them apart."""
        if "REMOTE HOST IDENTIFICATION HAS CHANGED" in text:
            # ssh names the entry of known_hosts, which may be a host name, an alias, or [HOST]:PORT.
            named = re.search(r"[Hh]ost key for (\S+) has changed", text)
            entry = shlex.quote(named[1]) if named else self.address
            return DeployError(
                f"The host key of {self} has changed. If this is a new machine, remove the old key with "
                f'"ssh-keygen -R {entry}", and log in once with "ssh {self.destination}".'
            )
        if "Host key verification failed" in text:
            return DeployError(f'The host key of {self} is unknown. Log in once with "ssh {self.destination}".')
        if "Permission denied" in text:
            return DeployError(
                f"{self} does not accept your SSH key. Check the user, and add the key to ssh-agent: litefs_deploy "
                "asks for no password."
            )
        return Unreachable(f"{self} is unreachable: {text or 'the connection was closed'}")


def names(machines: Iterable[Machine]) -> str:
    """Return the names of these machines, for a message."""
    return ", ".join(machine.name for machine in machines)


def _after_login(output: bytes) -> str:
    """Return the output of a command, without that of the login scripts."""
    _, _, text = output.decode(errors="replace").rpartition(_BEGIN)
    return text.strip()


def _script(site: SiteLayout, *call: str, input_size: int = 0) -> bytes:
    """Return the input for `_RUN_SCRIPT`: the size, and SCRIPT with this call at its end."""
    text = f"LITEFS_SITE={site.NAME}\n{SCRIPT}\nINPUT_SIZE={input_size}\n{shlex.join(call)}\n"
    script = text.encode(errors="surrogateescape")
    return b"%d\n%b" % (len(script), script)


def _run(command: list[str], output: IO[bytes], **streams: Any) -> int:
    """Run ssh, copy the command's output, and return the exit code.

    `output` gets the text of a login script only if the command has not begun.
    """
    with subprocess.Popen(command, stdout=subprocess.PIPE, **streams) as process:
        assert isinstance(process.stdout, io.BufferedReader)
        try:
            login = b""
            while line := process.stdout.readline():
                if line.endswith(f"{_BEGIN}\n".encode()):
                    break
                login += line
            else:
                output.write(login)
            while part := process.stdout.read1():
                output.write(part)
                output.flush()
        except BaseException:
            process.kill()
            raise
    return process.returncode


def _send(process: subprocess.Popen[bytes], data: bytes) -> None:
    assert process.stdin is not None
    with suppress(OSError, ValueError):  # the next call finds that the connection is lost
        process.stdin.write(data)


def _end(process: subprocess.Popen[bytes]) -> None:
    """End the connection that holds a lock. The end of its input lets the machine unlock in order."""
    assert process.stdin is not None
    with process:
        process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(2)
        process.kill()  # ssh inherits an ignored SIGTERM, and would then wait for the machine's last step
