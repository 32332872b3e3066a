"""The machines have another site, the shop. tests/system/deploy/two_sites.py has a real one."""

import json
import re
from pathlib import Path

import pytest

from litefs_django.deploy.layout import MACHINE_FORMAT
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import RESTORE, RESTORE_COPY, prepare
from tests.unit.deploy.model.test_subcommands import machines_at
from tests.unit.deploy.model.world import Failed, World, address, manifest

HOSTS = " ".join(f"10.0.0.{number} web{number}.shop.litefs.internal" for number in (1, 2, 3))


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


class Shop:
    """It runs on these machines. `away` is one of its nodes that does not answer."""

    def __init__(self, world: World, *names: str, **facts: object) -> None:
        self.away = ""
        self.is_deploying = False
        self.leaving_time = 0
        self.calls: list[str] = []
        self._facts = {"domains": "shop.test", "port": 20206, "hosts": HOSTS, "service": "active", "current": "s"}
        self._facts |= {"formats": f"s:{MACHINE_FORMAT}", "generation": 1} | facts
        for name in names or world.names:
            lines = (f"shop.{key}={value}" for key, value in {"node": name, **self._facts}.items())
            world.more_facts[name] = "\n".join(lines)
        world.call_neighbour = self.call

    def call(self, name: str, function: str, words: tuple[str, ...]) -> str:
        self.calls.append(f"{name} {' '.join(words[1:]) if function == 'locked' else function}")
        if function == "hold_lock" and self.is_deploying:
            raise Failed("Another deploy is running")
        voters = {it: it != self.away for it in ("web1", "web2", "web3")}
        nodes = [
            {
                "name": it,
                "answers": answers,
                "role": "primary" if it == "web1" else "replica",
                "candidate": True,
                "lag": 0,
            }
            for it, answers in voters.items()
        ]
        answers = {
            "status": json.dumps({"nodes": nodes, "lease": {"voters": voters, "votes": True}, "standbys": ["web2"]}),
            "release_file": json.dumps(manifest("A123") | {"leaving_time": self.leaving_time}),
            "facts": "os=debian\ncurrent=s\nserver=serving s 1",
        }
        return answers.get(function, "")


@pytest.mark.parametrize(
    "command",
    [
        "B",
        "F",
        "rollback",
        RESTORE,
        RESTORE_COPY,
        "status",
        "logs",
        "download",
        "resync web2",
        "upgrade-os",
        "uninstall",
    ],
)
def test_no_command_of_a_further_site_uses_the_names_of_the_first(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    def call(name: str, function: str, words: tuple[str, ...], data: object) -> str | bytes:
        used.extend([*words, str(data)])
        return original(name, function, words, data)

    monkeypatch.setattr(Owner, "settings", {"site": "blog"})
    world = prepare(owner, 3, "C")
    used, original = [], world.call
    monkeypatch.setattr(world, "call", call)
    code, output = owner.run(world, command)
    assert code == (command == "F"), output
    assert re.findall(r"litefs-site|web\d\.litefs|litefs-d\w+/", " ".join([*used, output])) == []


@pytest.mark.parametrize(
    ("facts", "settings", "refusal"),
    [
        ({}, {}, ""),
        ({"domains": "site.test"}, {}, 'site.test belongs to the site "shop"'),
        ({"domains": "site.test", "off": "yes"}, {}, ""),
        ({"port": 20204}, {}, "shop.test has port 20204"),
        ({}, {"port": 20208}, '"PORT": 20204'),
        ({"formats": "s:15"}, {}, "Deploy that site with this version first"),
        ({"port": ""}, {}, "port 20204"),
        ({"proxies": "10.0.0.9"}, {"trusted_proxies": ["10.0.0.8"]}, "shop.test trusts other proxies: 10.0.0.9"),
        ({"proxies": "10.0.0.9 10.0.0.8"}, {"trusted_proxies": ["10.0.0.8", "10.0.0.9"]}, ""),
        ({"proxies": "10.0.0.9"}, {}, ""),
        ({}, {"trusted_proxies": ["10.0.0.8"]}, ""),
    ],
)
def test_conflicts(owner: Owner, monkeypatch: pytest.MonkeyPatch, facts: dict, settings: dict, refusal: str) -> None:
    monkeypatch.setattr(Owner, "settings", settings)
    Shop(world := World(3), **facts)
    code, output = owner.run(world, "N")
    assert code == bool(refusal), output
    assert refusal in output
    assert not refusal or world.log == []


def test_the_status_names_the_other_sites(owner: Owner) -> None:
    Shop(world := World(3))
    code, output = owner.run(world, "status")
    assert (code, "Other sites on these machines: shop.test.\n" in output, "Warning" in output) == (0, True, False)


def test_the_status_names_a_site_that_a_reinstallation_has_removed(owner: Owner) -> None:
    Shop(world := World(3), "web1", "web3")
    code, output = owner.run(world, "status")
    assert code == 0
    assert "shop.test (on web1, web3)" in output
    assert "shop.test is missing on web2 (10.0.0.2). In that site's project, run `litefs_deploy replace web2`" in output


def test_the_status_names_a_site_that_still_has_a_replaced_machine(owner: Owner) -> None:
    Shop(world := World(3), "web1", "web3", hosts=HOSTS.replace("10.0.0.2 web2", "10.0.0.8 second"))
    for disk in world.disks.values():
        disk.retired = "web2,10.0.0.8,1"
    output = owner.run(world, "status")[1]
    assert f'give second the address "{address("web2")}" in MACHINES, and run `litefs_deploy replace second`' in output


def test_a_reboot_waits_for_the_other_site(owner: Owner) -> None:
    shop = Shop(world := World(3))
    shop.leaving_time = 60
    assert owner.run(world, "upgrade-os")[0] == 0
    rebooted = machines_at(world, "restart_machine")
    steps = [call for call in shop.calls if call.endswith(("hold_lock", "turn_visitors_away", "facts"))]
    each = [f"{name} {step}" for name in rebooted for step in ("turn_visitors_away", "hold_lock", "facts")]
    assert steps == [*(f"{name} hold_lock" for name in rebooted), *each]
    assert [call for call in shop.calls if "promote" in call] == ["web1 run s python manage.py litefs_promote web2"]


@pytest.mark.parametrize(
    ("attribute", "value", "reason"),
    [("away", "web3", "could lose its majority"), ("is_deploying", True, "Another deploy is running")],
)
def test_no_reboot_endangers_the_other_site(owner: Owner, attribute: str, value: object, reason: str) -> None:
    """The shop's third node is on a machine that this site does not have."""
    setattr(Shop(world := World(3), "web1", "web2"), attribute, value)
    code, output = owner.run(world, "upgrade-os")
    assert (code, machines_at(world, "restart_machine")) == (1, [])
    assert "shop.test shares web" in output
    assert reason in output
