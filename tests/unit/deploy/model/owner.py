"""Runs the real code of litefs_deploy on a World. Stand-ins replace ssh, the project, the visit, threads and time."""

import io
import itertools
import sys
import tarfile
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any

import pytest

from litefs_django.deploy.commands import dispatch, interruption, sending_secrets, shipping, status
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Refusals, Unreachable
from litefs_django.deploy.machines import cluster, health, preflight
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.git import Commit
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.management.commands import litefs_deploy
from litefs_django.system import waiting
from tests.unit.deploy.model.world import DOMAIN, MIGRATIONS, Died, Failed, Vanished, World, pack, settings_text


@dataclass(frozen=True)
class _SettingsFile:
    text: str
    project = path = Path("litefs_settings.py")

    def load(self, checkout: object = None) -> tuple[DeploySettings, None]:
        found = eval(self.text.partition("=")[2])
        machines, witnesses = found["MACHINES"], found["WITNESSES"]
        return DeploySettings(domains=[DOMAIN], machines=machines, witnesses=witnesses, **Owner.settings), None


class _AtOnce:
    """The future of a function that has run in this thread."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._error = None
        try:
            self._value = function()
        except DeployError as error:
            self._error = error

    def done(self) -> bool:
        return True

    def result(self, timeout: float | None = None) -> Any:
        if self._error:
            raise self._error
        return self._value


@cache
def _parse(*arguments: str) -> dict[str, Any]:
    return vars(litefs_deploy.Command().create_parser("", "").parse_args(arguments))


class Owner:
    """Uses --noinput and --accept-data-loss. Create it once for a test; `world` is that of the last command."""

    world: World
    accepts_data_loss = True
    settings: dict[str, Any] = {}  # further ones; patch the class
    verbosity = 0
    now = 0  # a Unix time
    commit = ""  # of the checkout; by default, each version of the code has one

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self._directory = directory
        self._lines: list[str] = []
        self._code = ""  # the version that the last deploy has shipped
        self._count = itertools.count()
        clock = SimpleNamespace(monotonic=itertools.count(0, 4).__next__, sleep=lambda _: None, time=lambda: self.now)
        for name, module in list(sys.modules.items()):
            if name.startswith("litefs_django.deploy.") and ".on_machine" not in name:
                for attribute, value in {"time": clock, "run_in_thread": _AtOnce}.items():
                    if hasattr(module, attribute):
                        monkeypatch.setattr(module, attribute, value)
        monkeypatch.setattr(waiting, "time", clock)
        monkeypatch.setattr(Facts, "parse", cache(Facts.parse))
        monkeypatch.setattr(shipping, "run_prechecks", lambda site, stack, _: self._check(site, stack, self._code))
        monkeypatch.setattr("litefs_django.deploy.commands.key_copy.needs_copy", lambda *arguments, **options: False)
        for module in (cluster, status):
            monkeypatch.setattr(module, "wait", lambda futures, **options: None)
        monkeypatch.setattr(sending_secrets, "exists", lambda path: True)
        monkeypatch.setattr(sending_secrets, "_read_file", lambda *arguments: dict(self.world.variables))
        monkeypatch.setattr(health, "visit_site", lambda *arguments, **options: health.Report([], []))
        monkeypatch.setattr(Machine, "install_site_files", lambda machine: None)
        monkeypatch.setattr(preflight, "check_firewalls", lambda cluster: None)
        monkeypatch.setattr(preflight, "_check_domains", lambda cluster: None)
        monkeypatch.setattr(Console, "step", lambda *arguments: nullcontext())
        monkeypatch.setattr(Console, "_write", lambda _, text: self._lines.append(text))
        monkeypatch.setattr(Machine, "resolve", lambda machine: machine.destination)
        monkeypatch.setattr(Machine, "lock", lambda machine, token, **options: self._lock(machine, token))
        monkeypatch.setattr(Machine, "call", lambda *arguments, **options: self._call(*arguments, **options))

    def _lock(self, machine: Machine, token: str) -> None:
        if self.settings.get("site", "site") != machine.layout.NAME:
            self._call(machine, "hold_lock")
            return
        if not self.world.disks[machine.name].is_on:
            raise Unreachable(f"{machine.name} is unreachable")
        self.world.disks[machine.name].is_locked, machine._token = True, token

    def _call(
        self, machine: Machine, function: str, *words: str, output: IO[bytes] | None = None, **options: Any
    ) -> bytes:
        try:
            if self.settings.get("site", "site") != machine.layout.NAME:
                return self.world.call_neighbour(machine.name, function, words).encode()
            result = self.world.call(machine.name, function, words, options.get("data", b""))
        except Died:
            raise Unreachable(f"{machine.name} is unreachable") from None
        except Failed as error:
            raise DeployError(f"On {machine.name}: {error}") from None
        if output is not None:
            tarfile.open(fileobj=output, mode="w").close()
        return result.encode() if isinstance(result, str) else result

    def run(self, world: World, line: str) -> tuple[int, str]:
        """Return the exit code and the output. `line` has the arguments, or for a deploy the version of the code."""
        self.world, self._lines, world.log = world, [], []
        deployment = self._deployment()
        try:
            code = self._run(deployment, *line.split())
            world.log.append("the last checks")
            if world.has_vanished:
                raise Vanished
        except DeployError as error:
            code = 1
            self._lines.append(str(error))
        except Vanished:
            code = 130
            self._lines.append(interruption.describe_interruption(deployment.console))
        world.unlock()
        world.is_told_to_repeat = code == 130 and "Run the command again" in self._lines[-1]
        return code, "\n".join(self._lines)

    def _run(self, deployment: Any, word: str, *values: str) -> int:
        if word in MIGRATIONS:
            if not self.world.is_unsettled:
                self.world.undone.clear()
            self._code = word
        options = _parse(*values) if word in MIGRATIONS else _parse(word, *values)
        deployment.console.accepts_data_loss = self.accepts_data_loss or options["accept_data_loss"]
        if options["deployment"]:
            deployment.console.options = dispatch.choosing_options(options["deployment"], options)
        if word == "download":
            options = options | {"path": self._directory / str(next(self._count))}
        try:
            dispatch.FUNCTIONS[options["subcommand"]](deployment, **options)
        except SystemExit as ended:
            return int(ended.code or 0)
        return 0

    def _deployment(self) -> Deployment:
        def save(file: _SettingsFile) -> None:
            self.world.checkout = tuple(file.load()[0].machines)

        file, output = _SettingsFile(settings_text(self.world.checkout)), io.StringIO()
        console = Console(output, output, is_interactive=False, verbosity=self.verbosity)
        deployment = object.__new__(Deployment)
        settings = file.load()[0]
        vars(deployment).update(console=console, temporary=self._directory, file=file)
        vars(deployment).update(checkout=None, is_saved=True, fix=Fix(), is_new_site=False, replace_settings=save)
        deployment.cluster = cluster.Cluster(settings, console)
        return deployment

    def _check(self, deployment: Any, stack: ExitStack, code: str) -> object:
        deployment.cluster.connect(stack)
        preflight.check_machines(deployment.cluster)
        site = SimpleNamespace(project=Path(), extras=[], has_database_cache=False, node_settings={})
        vars(site).update(environment=dict(self.world.variables), memory=lambda *arguments: 0)
        builder = SimpleNamespace(site=site, write=lambda *arguments: pack(code, self.world.checkout))
        builder.find_commit = lambda: Commit(self.commit or code.lower() * 40)
        deployment.loaded = SimpleNamespace(values={"LITEFS": {}})
        dns = DnsSetup(deployment.cluster, deployment.console, Path())

        def find_pending(applied: dict[str, list[list[str]]]) -> object:
            (in_database,) = applied.values()
            names = [name for name in MIGRATIONS[code] if [name] not in in_database]
            return {"names": names, "are_additions": False, "obstacles": [], "has_later_migrations": False}

        loader = SimpleNamespace(find_pending=find_pending)
        return SimpleNamespace(
            checked=SimpleNamespace(builder=builder, loader=loader, find_local_data=lambda: None),
            deployed=None,
            deployed_release=None,
            is_first=False,
            refusals=Refusals(),
            dns=dns,
            report=lambda: None,
        )
