"""Checks that no node reports a healthy cluster while writes keep failing."""

from tests.faults.rounds import Round, at_once
from tests.support.node import Node
from tests.support.visitor import Outcome, now

WRITE_TIMEOUT = 15.0  # seconds without a write through a node


def watch_health(play: Round, verdicts: list[bool]) -> None:
    """Run until the round stops. Add each verdict of litefs_status to `verdicts`, and the wrong ones to the round."""
    began, nodes = now(), play.cluster.data_nodes

    def fails(node: Node) -> bool:
        last = max((write.ended for write in play.acknowledged() if write.asked == node.name), default=began)
        return now() > max(last, began) + WRITE_TIMEOUT

    while not play.stopping.wait(0.5):
        if not (failing := [node for node in nodes if fails(node)]):
            continue
        reports = at_once([node.report for node in nodes])
        verdicts += [report["healthy"] for report in reports]
        if healthy := [node.name for node, report in zip(nodes, reports, strict=True) if report["healthy"]]:
            for node in filter(fails, failing):
                # The fault may just have ended.
                if play.note(play.new_visitor().tag(node)).outcome is not Outcome.ACKNOWLEDGED:
                    play.problems.append(f"wrongly healthy: on {healthy}, while writes through {node.name} fail")
        play.stopping.wait(2.0)  # each report starts a process, which delays a node that is starting
