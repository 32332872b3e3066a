"""The arguments of litefs_deploy that carry out a fix from the owner's computer."""

import os

DEPLOY = ""
LOGS = "logs {node_if_known}"
RESTART = "restart {node}"
RESTART_OTHER = "restart NODE"
RESYNC = "resync {node}"
STOP_OTHER = "stop NODE"
REGAIN_MAJORITY = "restart NODE, or if the machines are lost for good: litefs_deploy abandon-lost"
CHECK = "manage {node_option} litefs_check"
CHECK_ONE = "manage --node {node} litefs_check"
DISMISS = "manage {node_option} litefs_status --dismiss"
VERIFY = "manage {node_option} litefs_backups --verify"
TEST_ALERTS = "manage {node_option} litefs_alerts --test"


def how_to_replace(node: str) -> str:
    return (
        f"If the machine is lost for good, give {node} a new machine's address in MACHINES, and run "
        f"`litefs_deploy replace {node}`."
    )


def with_replacement(fix: str, node: str) -> str:
    """Return the fix for a node that is down. On a machine of litefs_deploy, it also covers the machine's loss."""
    if "LITEFS_DEPLOYED" not in os.environ:
        return fix
    return f"{fix} {how_to_replace(node or 'NODE')} Otherwise, restart the node."


def with_command(fix: str, command: str | None, node: str = "") -> str:
    """Return the fix. On a machine of litefs_deploy, the command for this node follows it."""
    if command is None or "LITEFS_DEPLOYED" not in os.environ:
        return fix
    node_option = f"--node {node}" if node else ""
    arguments = command.format(node=node or "NODE", node_if_known=node, node_option=node_option)
    return " ".join([fix, "On your computer: manage.py litefs_deploy", *arguments.split()])
