"""The choice of the cluster's ACME account. tests/system/programs/test_certificates.py has the real Caddy."""

from unittest.mock import Mock

import pytest

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.errors import Unreachable
from litefs_django.deploy.machines import certificates
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine


class Caddy(Machine):
    """A key is its own digest. A machine with a key in lower case lacks the certificate."""

    def __init__(self, name: str, key: str) -> None:
        super().__init__(name, name, is_witness=False)
        self.key = key.strip("-").upper()
        self.has_certificate = not key.islower()
        self.can_send = True
        self.calls = 0

    def call(self, function: str, *arguments: str, data: object = b"", **options: object) -> bytes:
        self.calls += 1
        match arguments[1] if function == "locked" else function:
            case "certificate_facts":
                account = f"account {self.key} authority/users/default\n" if self.key else ""
                return (account if self.has_certificate else f"{account}missing site.test\n").encode()
            case "send_account" | "send_certificate":
                if not self.can_send:
                    raise Unreachable(self.name)
                return self.key.encode()
            case "receive_account":
                assert isinstance(data, bytes)
                self.key = data.decode()
            case "receive_certificate":
                assert data == self.key.encode(), "the account comes first"
                self.has_certificate = True
        return b"unchanged" if self.calls == 2 else b""


def create(keys: str) -> list[Caddy]:
    return [Caddy(f"web{number}", key) for number, key in enumerate(keys, 1)]


def deploy(machines: list[Caddy]) -> str:
    cluster = Cluster(DeploySettings(domains=["site.test"], machines={each.name: "a" for each in machines}), Mock())
    cluster.machines = list(machines)
    certificates.open_to_visitors(cluster, "id", ["site.test"])
    return "".join(machine.key or "-" for machine in machines)


@pytest.mark.parametrize(
    ("before", "after"),
    [("A--", "AAA"), ("--A", "AAA"), ("ABC", "AAA"), ("ABB", "BBB"), ("aB", "BB"), ("---", "---")],
)
def test_all_machines_get_one_account(before: str, after: str) -> None:
    assert deploy(create(before)) == after


def test_an_account_comes_from_any_machine_that_answers() -> None:
    machines = create("AA-")
    machines[0].can_send = False
    assert deploy(machines) == "AAA"


def test_a_shared_account_costs_no_call() -> None:
    machines = create("AAA")
    deploy(machines)
    assert [machine.calls for machine in machines] == [2, 2, 2]
