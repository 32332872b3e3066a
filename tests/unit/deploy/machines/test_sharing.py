"""A further site gets a free name, free ports, and its share of the memory."""

import subprocess
from dataclasses import replace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import memory
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.neighbours import choose_place

MB = 10**6


def machine_with(own: Facts | None = None, total: int = 0, **neighbours: Facts) -> Machine:
    machine = Machine("web1", "nowhere", is_witness=False)
    machine.facts = Facts(**vars(own or Facts()) | {"neighbours": neighbours, "memory": total})
    return machine


def site(domain: str, port: int | None, **facts: object) -> Facts:
    return Facts(node="web1", domains=[domain], port=port, **facts)


@pytest.mark.parametrize(
    ("domain", "expected"),
    [
        ("www.my-blog.test", ("myblog", 20208)),
        ("shop.example", ("shop2", 20208)),
        ("dns.example", ("dns2", 20208)),
        ("123.example", ("site2", 20208)),
        ("a-very-long-name-of-a-customer.example", ("averylongnam", 20208)),
        ("shop.test", ("shop", 20206)),
        ("first.test", ("site", 20204)),
    ],
)
def test_the_place_is_free_on_all_machines(domain: str, expected: tuple[str, int]) -> None:
    machines = [machine_with(site("first.test", None)), machine_with(shop=site("shop.test", 20206)), machine_with()]
    place = choose_place(machines, domain)
    assert expected == (place.NAME, place.RELAY_PORT)


def test_the_first_site_has_the_first_place() -> None:
    place = choose_place([machine_with()], "shop.test")
    assert (str(place.STATE), place.RELAY_PORT, place.PROXY_PORT) == ("/var/lib/litefs-site", 20204, 20205)


@pytest.mark.parametrize(("domain", "name"), [("old.test", "site"), ("new.test", "new")])
def test_only_a_deleted_site_itself_gets_its_user_again(domain: str, name: str) -> None:
    assert name == choose_place([machine_with(Facts.parse("deleted=site=old.test shop=shop.test "))], domain).NAME


def test_the_ports_are_enough_for_ten_sites() -> None:
    sites = {f"s{port}": site(f"s{port}.test", port) for port in range(20204, 20224, 2)}
    with pytest.raises(DeployError, match="10 sites, and no ports for more"):
        choose_place([machine_with(**sites)], "shop.test")


def check(monkeypatch: pytest.MonkeyPatch, machine: Machine, need: int, used: int = 0) -> None:
    monkeypatch.setattr(Machine, "ask", lambda *call: str(used))
    memory.check_memory(Mock(machines=[machine]), {"web1": need})


def test_a_site_that_does_not_fit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = machine_with(total=950 * MB, shop=site("shop.test", 20206, need=250 * MB))
    check(monkeypatch, machine, 200 * MB)
    with pytest.raises(DeployError, match=r"lacks 50 MB .* which needs 250 MB.* shop\.test 250 MB"):
        check(monkeypatch, machine, 250 * MB)
    with pytest.raises(DeployError, match=r"shop\.test uses 600 MB .* only 500 MB"):
        check(monkeypatch, machine, 200 * MB, used=600 * MB)


def test_a_deployed_site_can_ship_a_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = machine_with(
        site("a.test", 20204, need=400 * MB), 1000 * MB, shop=site("shop.test", 20206, need=400 * MB)
    )
    check(monkeypatch, machine, 410 * MB, used=900 * MB)
    with pytest.raises(DeployError):
        check(monkeypatch, machine, 500 * MB)


def test_a_site_that_is_alone_has_no_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = machine_with(total=1000 * MB, shop=site("shop.test", 20206, need=400 * MB, is_off=True))
    check(monkeypatch, machine, 2000 * MB)
    monkeypatch.setattr(Machine, "change", change := Mock(return_value="shop=0 site=2000"))
    memory.limit_sites(machine, 2000)
    change.assert_called_with("exclusively", "limit_slices", "shop=0 site=2000")


def test_the_limits_include_a_site_that_has_just_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Machine, "change", change := Mock(return_value=f"shop={100 * MB} site={200 * MB}"))
    memory.limit_sites(machine_with(total=1100 * MB), 200 * MB)
    assert [word.replace("000000", "") for word in change.call_args.args[3:]] == [
        "litefs.slice=300,900",
        "litefs-deploy.slice=0,600",
        "litefs-shop.slice=100,400",
        "litefs-site.slice=200,500",
    ]


@given(st.lists(st.integers(60, 2000), min_size=2, max_size=10), st.integers(0, 9000))
def test_a_site_at_its_limit_leaves_the_others_their_need(megabytes: list[int], extra: int) -> None:
    needs = {f"s{number}": size * MB for number, size in enumerate(megabytes)}
    pool = sum(needs.values()) + max(needs.values()) + extra * MB
    for name, limit in memory.divide(pool + memory._SYSTEM, needs).items():
        assert 2 * needs[name] <= limit <= pool - (sum(needs.values()) - needs[name])


@given(
    st.dictionaries(st.from_regex("[A-Z]{1,5}", fullmatch=True), st.text(st.characters(codec="utf-8", min_codepoint=1)))
)
def test_the_stored_variables_keep_their_text(variables: dict[str, str]) -> None:
    environment = Environment(variables, ["a1", "b2"], 7)
    for each in (environment, Environment({"new": "1"}).keeping(environment, "a1b2")):
        assert Environment.parse(each.as_script().decode()) == replace(each, replaced=list(each.replaced))


@pytest.mark.parametrize(("release", "expected"), [("a1b2", "new old"), ("c3d4", "new unset")])
def test_only_one_release_gets_the_leaving_variables(release: str, expected: str) -> None:
    script = Environment({"A": "new"}).keeping(Environment({"A": "old", "B": "old"}), "a1b2").as_script().decode()
    command = f"release=/srv/releases/{release}\n{script}echo $A ${{B-unset}}"
    assert subprocess.check_output(["sh", "-c", command], text=True) == f"{expected}\n"
