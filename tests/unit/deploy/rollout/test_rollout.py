"""Decisions of a rollout, with mocks in place of the machines. The exhaustive tests show them on real ones."""

import re
from functools import partial
from unittest.mock import MagicMock, Mock

import pytest

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import certificates
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import Status
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.machines.health import Report
from litefs_django.deploy.rollout import final_check, starting
from litefs_django.deploy.rollout.rebuilding import refuse_unless_new_site
from litefs_django.deploy.rollout.switching import Switch, can_forward_page
from litefs_django.health.rules import Rule
from tests.support.machine import ROOT
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.deploy.model.world import pack

NO_START = "litefs_run does not start on"


@pytest.mark.parametrize(
    ("server", "caddy", "status", "can_forward"),
    [
        ("serving", b"active", "200", True),
        ("waiting", b"active", "200", False),
        ("serving", b"inactive", "200", False),
        ("serving", b"active", "500", False),
    ],
)
def test_replicas_need_the_primary_for_the_page(server: str, caddy: bytes, status: str, can_forward: bool) -> None:
    primary = Mock(
        facts=Facts(server_state=server, server_release="a"),
        call=Mock(return_value=caddy),
        ask=Mock(return_value=status),
    )
    cluster = Mock(primary=primary, data_nodes=[primary, Mock()])
    assert can_forward_page(cluster, Mock(domain="site.test", check_path="/")) == can_forward


@pytest.mark.parametrize("gets_primary", [False, True])
def test_only_a_promotion_that_keeps_failing_is_reported(gets_primary: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(starting, "_USUAL_ELECTION", 0)
    monkeypatch.setattr(starting, "_ELECTION_TIMEOUT", 0)
    survivor = Mock(manage=Mock(side_effect=DeployError("The disk is full.")))
    cluster = Mock(primary=None, running=[survivor], successor=lambda machines: survivor)
    cluster.poll_health.side_effect = [False, gets_primary]
    console = Mock()
    starting._accept_data_loss(cluster, console, [survivor])
    notes = [call.args[0] for call in console.note.call_args_list]
    assert notes == ([] if gets_primary else ["Warning: no node could be promoted. The disk is full."])


def restoring(states: list[str], restarts: str) -> Mock:
    """Return a machine with these results of `await_server`, and one digit of NRestarts for each."""
    answers = {"await_server": iter(states), "count_restarts": iter(restarts), "recent_log": iter(states)}
    return Mock(is_witness=False, ask=lambda function, *arguments: next(answers[function]))


def wait_for_restore(*machines: Mock) -> None:
    cluster = Mock(running=machines, each=lambda function, group: {each: function(each) for each in group})
    starting._wait_for_restore(cluster, Mock())


@pytest.mark.parametrize(("states", "restarts"), [(["", "", ""], "456"), (["crashing"], "0")])
def test_a_restore_that_keeps_failing_ends_all_waits(states: list[str], restarts: str) -> None:
    with pytest.raises(DeployError, match=NO_START):
        wait_for_restore(restoring(["", "", ""], "000"), restoring(states, restarts))


def failed_start(log: str | Exception, election_error: DeployError | None = None, stored: bytes = b"") -> str:
    """Return the error of a start in which web2 crashes. `log` is the result of reading a log, after the name."""

    def machine(name: str, state: str) -> Mock:
        def ask(function: str, *arguments: str) -> str:
            if function != "recent_log":
                return state
            if isinstance(log, Exception):
                raise log
            return f"{name} {log}"

        result = Mock(is_witness=False, ask=ask, call=Mock(return_value=stored))
        result.name = name
        return result

    machines = [machine("web1", "waiting"), machine("web2", "crashing")]
    cluster = Mock(machines=machines, running=machines, members=[], is_abandoning=False)
    cluster.each = lambda function, group=machines: {each: function(each) for each in group}
    cluster.wait_until_healthy.side_effect = election_error
    with pytest.raises(DeployError) as error:
        starting.start_nodes(cluster, MagicMock(), Mock(nodes=[]), is_new_cluster=True)
    return str(error.value)


def test_a_failed_start_shows_the_log_of_the_failing_machine() -> None:
    assert failed_start("log") == f"Log of web2:\nweb2 log\n\n{NO_START} web2."
    assert failed_start("log", DeployError("No primary.")) == "Log of web1:\nweb1 log\n\nNo primary."


def test_a_failed_start_shows_the_stored_reason_in_place_of_the_log() -> None:
    assert failed_start("log", stored=b"1\nThe restore failed.\nNo such\x1bbucket.\n").splitlines() == [
        "The site has failed on web1, web2:",
        "    The restore failed.",
        "    No such bucket.",
        "",
        f"{NO_START} web2.",
    ]
    assert failed_start("log", stored=b"damaged").startswith("Log of web2")


def test_a_failed_start_keeps_its_error_without_a_log() -> None:
    unreachable = Unreachable("No answer.")
    assert failed_start(unreachable).endswith(f"{NO_START} web2.")
    assert failed_start(unreachable, DeployError("No primary.")).endswith("No primary.")


def test_a_restore_may_fail_once() -> None:
    wait_for_restore(restoring(["", "", "", "waiting"], "4555"))


def test_the_primary_gets_the_first_request() -> None:
    """That one is too slow to be forwarded."""
    has_thumbnails: list[bool] = []

    def ask(is_primary: bool, function: str, *arguments: str) -> str:
        if arguments[-1] != "/":
            return "serving" if function == "await_server" else "200"
        has_thumbnails.append(is_primary or any(has_thumbnails))
        return "200" if has_thumbnails[-1] else "504"

    machines = [Mock(is_witness=False, ask=partial(ask, is_primary)) for is_primary in (False, True)]
    cluster = Mock(running=machines, primary=machines[1], generation=0, members=[each.name for each in machines])
    cluster.next_generation.return_value = 1
    cluster.each = lambda function, group, may_die: [function(each) for each in group]
    Switch(cluster, Mock(), Mock(domain="site.test", check_path="/", readers=[]), Intent(target="a")).verify()
    assert has_thumbnails == [True, True]


def test_only_a_new_site_starts_without_its_backup() -> None:
    cluster, machine = Cluster(DeploySettings(domains=["site.test"], machines={"web1": "root@a.test"}), Mock()), Mock()
    cluster.machines, machine.ask.return_value = [machine], "yes"
    refuse_unless_new_site(cluster, "file:///typo")
    machine.change.assert_not_called()
    machine.ask.return_value = ""
    with pytest.raises(DeployError, match=r"(?s)no backup in file:///typo.*litefs_deploy site\.test root@a\.test$"):
        refuse_unless_new_site(cluster, "file:///typo")


def test_an_overload_does_not_fail_a_deploy(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, console = Cluster(DeploySettings(domains=["site.test"], machines={}), Mock()), MagicMock()
    cluster.status = Status(problems=[Rule.OVERLOADED.problem("It is overloaded.")])
    monkeypatch.setattr(cluster, "poll_health", lambda machines: True)
    monkeypatch.setattr(cluster, "mark_as_done", Mock())
    monkeypatch.setattr(final_check, "open_to_visitors", Mock())
    monkeypatch.setattr("litefs_django.deploy.rollout.written_files.clean", lambda *_: [])
    monkeypatch.setattr("litefs_django.deploy.machines.health.visit_site", lambda *_, **options: Report([], []))
    monkeypatch.setattr(final_check, "_OLD_CONNECTIONS", 0)
    final_check.finish(cluster, console, pack("A", ("web1",)))
    assert console.warn_once.call_args.args[0].startswith("It is overloaded.\n  Fix (overloaded): ")
    assert console.note.call_args.args[0] == "Healthy, except for the overload."


def test_the_last_visit_waits_until_caddy_has_left_the_old_server(monkeypatch: pytest.MonkeyPatch) -> None:
    caddyfile = (ROOT / "litefs_django/deploy/templates/Caddyfile").read_text()
    milliseconds = re.findall(r"keepalive (\d+)ms", caddyfile.partition("(to_server")[2])[0]
    steps = MagicMock()
    steps.time.monotonic.return_value = 0
    steps.health.visit_site.return_value = Report([], [])
    for name in ("time", "health", "written_files", "open_to_visitors", "settle", "wait_for_records", "_report"):
        monkeypatch.setattr(final_check, name, getattr(steps, name))
    final_check.finish(MagicMock(), MagicMock(), MagicMock())
    order = [call[0] for call in steps.mock_calls]
    assert order.index("time.sleep") < order.index("health.visit_site")
    assert steps.time.sleep.call_args.args[0] > int(milliseconds) / 1000


def test_a_lasting_problem_causes_no_wait() -> None:
    cluster = Mock(absent={}, problems=[Rule.SCHEDULE_FAILED.problem(""), Rule.NO_STANDBY.problem("")])
    cluster.poll_health.side_effect = lambda machines: cluster.poll_health.call_count == 1 or cluster.problems.pop()
    final_check.settle(cluster)
    assert cluster.poll_health.call_count == 2


def test_an_unchanged_caddy_needs_two_calls() -> None:
    cluster = Cluster(DeploySettings(domains=["site.test"], machines={"web1": "root@a.test"}), Mock())
    machine = Mock(is_witness=False)
    machine.ask.return_value = ""
    machine.change.return_value = "unchanged"
    cluster.machines = [machine]
    certificates.open_to_visitors(cluster, "id", ["site.test"])
    assert [call.args[0] for call in machine.mock_calls] == ["certificate_facts", "configure_public"]


@pytest.mark.slow
def test_rollback_keeps_the_uploads(checkout: Checkout) -> None:
    checkout.deploy(*FIRST)
    code = """
        import io
        from django.core.files.storage import default_storage
        from django.core.management import call_command
        from django.db import connection
        from litefs_django.deploy.on_machine import migrations, unapplying
        call_command("migrate", verbosity=0)
        default_storage.save("imported", io.BytesIO(b"text"))
        known = [it for it in migrations.known_migrations() if not it.startswith(("litefs_files", "auth.0012"))]
        print(*(str(each)[:9] for each in migrations.WayBack(connection, known=known).later()))
        unapplying._unapply("default", known)
        call_command("migrate", verbosity=0)
        print(default_storage.exists("imported"))
    """
    assert checkout.printed_on_machine(code).split() == ["auth.0012", "True"]
