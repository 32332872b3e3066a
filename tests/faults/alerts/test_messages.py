"""Counts the messages of real nodes. tests/unit/alerts has the rules."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from litefs_django.alerts import times
from litefs_django.cluster.peers.control import ask
from tests.faults.alerts.recipients import TOKEN, Recipients
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.verdicts import check_duration

pytestmark = pytest.mark.timeout(340)


class Owner:
    def __init__(self, cluster: Cluster, recipients: Recipients) -> None:
        self.cluster, self.recipients = cluster, recipients
        self.hurry = cluster.directory / "hurry"
        self._count = 0

    def wait_for_message(self) -> None:
        self._count += 1
        self.hurry.touch()
        mails, posts = self.recipients.mails, self.recipients.posts
        self.cluster.wait_for(lambda: min(len(mails), len(posts)) >= self._count, "a message has arrived", 200)

    def expect(self, subject: str, *texts: str) -> None:
        """Check that exactly one further message arrives on each channel."""
        self.wait_for_message()
        self.expect_nothing()
        post = self.recipients.posts[-1]
        for title, body in (self.recipients.mails[-1], (post["title"], post["message"])):
            assert title == f"shop.example: {subject}", body
            assert all(text in body for text in (*texts, "manage.py litefs_status")), body

    def expect_nothing(self) -> None:
        def is_all_sent() -> bool:
            time.sleep(0.5)  # a status costs CPU time
            reports = [node.status().get("alerts") for node in self.cluster.nodes if node.is_running]
            ledgers = [report["entries"] for report in reports if report]
            # A node that lacks an entry would send it again if the sender died now.
            serials = [{key: entry["serial"] for key, entry in ledger.items()} for ledger in ledgers]
            is_pending = any(entry["pending"] for ledger in ledgers for entry in ledger.values())
            return not is_pending and all(each == serials[0] for each in serials)

        self.cluster.wait_for(is_all_sent, "all nodes have the same entries, and none to send")
        assert len(self.recipients.mails) == len(self.recipients.posts) == self._count, self.recipients.mails

    def start_nodes(self) -> None:
        """Wait until the cluster has been healthy for longer than the short COOL_DOWN."""
        self.hurry.unlink()
        self.cluster.start()
        self.wait_for_heartbeat(5)

    def wait_for_heartbeat(self, count: int = 1) -> None:
        wanted = self.recipients.heartbeats + count
        self.cluster.wait_for(lambda: self.recipients.heartbeats >= wanted, "a heartbeat has arrived")


@contextmanager
def alerting(cluster: Cluster, *only: Node, host: int = 1) -> Iterator[Owner]:
    """Start the cluster, with alerts on all nodes or `only` some. The recipients are on `host`."""
    cluster.start_services()
    with Recipients(cluster.network, host) as recipients:
        owner = Owner(cluster, recipients)
        for node in only or cluster.nodes:
            node.litefs["ALERTS"] = recipients.alerts
            node.django |= recipients.django
            node.environment |= {"no_proxy": "*", "LITEFS_TEST_HURRY": str(owner.hurry)}
            node.environment["PYTHONPATH"] += f":{Path(__file__).with_name('short_times')}"
        cluster.start()
        owner.wait_for_heartbeat()
        yield owner
        assert not any(TOKEN in node.output() + json.dumps(node.status()) for node in cluster.nodes)


def test_one_message_for_each_event(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (storage := tmp_path / "storage").mkdir()
    (link := tmp_path / "link").symlink_to(storage)
    cluster = make_cluster(network=True, witnesses=1, BACKUP=f"file://{link}/site", LEASE_TTL=5)
    first, second, witness = cluster.nodes
    with alerting(cluster) as owner:
        for node in (witness, second, first):
            node.stop()
            cluster.start()
            cluster.wait_voting()
        owner.wait_for_heartbeat(4)
        owner.expect_nothing()

        assert cluster.primary is second
        first.kill("all")  # a replica, and the sender
        owner.expect(
            "Problem with node1", "Sent by node2", "(node-down)", "only node2 has each write", "Requests that reach"
        )
        heartbeats = owner.recipients.heartbeats
        second.kill("all")
        owner.expect("Problem with node2, no primary", "Sent by node3", "(no-majority)", "unable to save")
        assert owner.recipients.heartbeats == heartbeats
        owner.start_nodes()
        owner.expect("Resolved: problem with node1, node2", "Ended (no-majority")

        cluster.wait_voting()
        old, new = cluster.primary, cluster.replica
        old.kill("all")
        owner.expect(f"Problem with {old.name}", f"{new.name} replaced {old.name} as the primary")

        # The sender's mail fails, too. So the witness sends the mail, but no second post.
        owner.recipients.refused.add(new.address)
        (tmp_path / "file").touch()
        (tmp_path / "file").rename(link)
        new.tag("not in the backup")
        owner.wait_for_message()
        assert "451" in new.status()["alert_errors"]["MAIL_ADMINS"]
        subject, body = owner.recipients.mails[4]
        assert subject.endswith("the backup")
        assert "Sent by node3" in body
        assert [post["title"] for post in owner.recipients.posts].count("shop.example: Problem with the backup") == 1
        owner.recipients.refused.clear()
        new.succeed("litefs_alerts", "--test")
        assert new.status()["alert_errors"] == {}

        assert {"alerts.json", "dbs"} <= {path.name for path in witness.data.iterdir()}
        witness.stop()
        (witness.data / "dbs").rmdir()  # as an earlier release leaves it
        witness.start_and_wait()


@pytest.mark.exhaustive
def test_a_single_node_keeps_a_message_until_it_can_send(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(1, network=True, election="static")
    (node,) = cluster.nodes
    script, node.manage = node.manage.read_text(), tmp_path / "manage.py"
    node.manage.write_text(script)
    with alerting(cluster) as owner:
        node.manage.write_text("raise SystemExit(3)")
        ask(node.run_path, "report", timeout=30, source="test", problems=[{"message": "It broke.", "id": "node-fault"}])
        owner.hurry.touch()
        node.wait_for_line("cannot send to URLS[0], retrying: litefs_alerts ended with exit code 3")
        node.wait_for((node.data / "alerts.json").exists, "the ledger is saved")
        owner.hurry.unlink()
        node.stop()
        node.manage.write_text(script)
        cluster.start()
        owner.expect("Resolved: problem with node1", "It broke.")


@pytest.mark.exhaustive
def test_fixed_primary(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(network=True, election="static")
    with alerting(cluster) as owner:
        cluster.primary.kill("all")
        owner.expect("Problem with node1, no primary", "Sent by node2")
        owner.start_nodes()
        owner.expect("Resolved: problem with node1")


@pytest.mark.exhaustive
def test_a_dead_machine_is_reported_within_three_minutes(make_cluster: MakeCluster) -> None:
    """It is the primary and the sender, and requests to it time out."""
    cluster = make_cluster(network=True)
    skipped = 3 * times.IDLE_INTERVAL  # whole intervals, so that the checks keep their rhythm
    for node in cluster.nodes:
        node.environment["LITEFS_TEST_SKIPPED"] = str(skipped)
    with alerting(cluster, host=3) as owner:
        cluster.promote(cluster.nodes[0])
        cluster.network.isolate(1)
        start = time.monotonic()
        cluster.nodes[0].kill("all")
        owner.wait_for_message()
        seconds = time.monotonic() - start + skipped
        print(f"Reported after {seconds:.0f} s:", *owner.recipients.mails[0], sep="\n")
        owner.expect_nothing()
        assert owner.recipients.mails[0][0] == "shop.example: Problem with node1"
        check_duration(seconds, below=180)
