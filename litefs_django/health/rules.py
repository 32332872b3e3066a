"""The rules of a healthy cluster. docs/reference/health.md describes each one."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum, unique
from typing import Literal

from litefs_django.health import deploy_commands as run

# The effects on visitors.
_NOTHING = "Visitors notice nothing yet."
_NO_WRITES = "Visitors may be unable to save anything."
_FAILS = "Requests that reach this node may fail."
_OLD_DATA = "Visitors of this node may see old data."
_SPLIT = "Visitors see different data on each node."
_NO_HTTPS = "Browsers refuse this node while it has no valid certificate."
_NO_DNS = "While a machine is down, some visitors wait or fail, because it keeps its DNS record."
_NO_JOBS = "Visitors may wait in vain for work that runs in the background."
_REFUSED = "Some visitors get an error page (503) that asks them to try again."

REPLACE_FIXED_PRIMARY = (
    'set LITEFS["PRIMARY"] to the most advanced replica, restart all nodes, and run '
    "`manage.py litefs_promote --accept-data-loss` there."
)
_CATCH_UP = "Run `litefs_deploy restart {node}`."
_CHECK = "Run `manage.py litefs_check` on {node}."
_DISMISS = "Find the lost rows, then run on {node}: manage.py litefs_status --dismiss"
_DISMISS_TASKS = (
    "Check what each task has done, and enqueue it again if necessary. Then run on {node}: manage.py litefs_status "
    "--dismiss"
)
_START = "Check that litefs_run is running on the other nodes, and that they are connected to the primary."
_SPEED_UP = (
    "Make these views faster, cache them, or move their work to a task. Otherwise, use machines with more cores."
)
_TURN_ON = "Check that {node} is on and reachable, and that litefs_run is running there."
_MIGRATE = "Start litefs_run with --migrate."
_KEEP_DATA = "Keep the data of {node} with litefs_export, then restart it."
_START_MAJORITY = "A majority of nodes must be up and connected on RELAY_PORT."
_OPEN_RELAY = "Check that litefs_run runs on {node}, with RELAY_PORT open."
_ADD_MEMBER = "Run `manage.py litefs_members --add {node}`, or remove it from NODES."
_SET_SAME = "Set the same value on all nodes, and restart litefs_run there."
_BOTH_LOGS = "The logs of litefs_run and of the application contain the reason."
_CHECK_PROVIDER = "Check the DNS provider. To change its token, edit .env.production (or your ENV_FILE), and deploy."
_CORRECT_RELEASE = "Read `litefs_deploy logs`. Deploy a correction, or run `litefs_deploy rollback`."
_CHECK_PRIMARY = "Run `manage.py litefs_check` on the primary, and read its log."
_CORRECT_ALERTS = "Correct that, then run `manage.py litefs_alerts --test` on {node}."
_CHECK_URL = "Check the URL with `manage.py litefs_alerts --test` on {node}."
_MOVE_THREAD = 'Move its work into a command that runs on the primary ("WORKERS", or litefs_run --on-primary).'
_LOG = "The log of litefs_run on {node} contains the reason."


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem of a node, or of the cluster if `node` is "". `hint` is the fix, and `id` names the rule."""

    message: str
    hint: str = ""
    node: str = ""
    id: str = ""

    @property
    def with_fix(self) -> str:
        """The text of an item in a list of problems."""
        return f"{self.message}\n  Fix ({self.id}): {self.hint}" if self.id else self.message

    @property
    def rule(self) -> Rule:
        """The broken rule. A node with another version may report one that this version lacks."""
        return next((rule for rule in Rule if rule.id == self.id), Rule.NODE_FAULT)


@unique
class Rule(Enum):
    """A kind of problem: its level and subject in litefs_check, what visitors notice, the usual fix and its command."""

    NODE_DOWN = "error", "", _FAILS, _TURN_ON, run.RESTART
    NODE_FAULT = "error", "supervisor", _FAILS, _LOG, run.LOGS
    SUPERVISOR_DOWN = "error", "supervisor", _FAILS, _CHECK, run.CHECK
    NO_PRIMARY = "error", "cluster", _NO_WRITES, "Run `manage.py litefs_check` on each node.", run.CHECK_ONE
    TWO_PRIMARIES = "error", "cluster", _SPLIT, "Stop all except one.", run.STOP_OTHER
    TWO_CLUSTERS = "error", "cluster", _SPLIT, "Stop the foreign node.", run.STOP_OTHER
    NO_DATABASE = "error", "cluster", "Pages that use this database fail.", _MIGRATE, run.DEPLOY
    REPLICA_BEHIND = "error", "cluster", _OLD_DATA, "LiteFS's log on {node} contains the reason.", run.LOGS
    REPLICA_DIFFERS = "error", "cluster", _OLD_DATA, _KEEP_DATA, run.RESYNC
    LEASE_UNKNOWN = "error", "lease", _OLD_DATA, _LOG, run.LOGS
    NO_MAJORITY = "error", "lease", _NO_WRITES, _START_MAJORITY, run.REGAIN_MAJORITY
    VOTER_UNREACHABLE = "warning", "voters", _NOTHING, _OPEN_RELAY, run.RESTART
    VOTER_REFUSED = "error", "settings", _OLD_DATA, "Restart litefs_run on each node that you change.", run.DEPLOY
    NOT_MEMBER = "warning", "voters", _NOTHING, _ADD_MEMBER, run.DEPLOY
    MODES_DIFFER = "warning", "settings", _NOTHING, _SET_SAME, run.DEPLOY
    NO_STANDBY = "warning", "in sync", _NOTHING, _START, run.RESTART_OTHER
    WRITES_REFUSED = "warning", "in sync", _NO_WRITES, _START, run.RESTART_OTHER
    NO_CANDIDATE = "warning", "in sync", _NO_WRITES, _LOG, run.LOGS
    UNREPLICATED = "warning", "unreplicated", "Some writes may be missing.", _DISMISS, run.DISMISS
    CLOCK_WRONG = "warning", "clocks", _FAILS, "Synchronize the clocks of all nodes: `timedatectl set-ntp true`."
    DISK_LOW = "warning", "disk", _NOTHING, "Free some space on {node}."
    DISK_FULL = "error", "disk", _FAILS, "Free some space on {node}, or move DATA_PATH."
    DISK_FAILS = "error", "supervisor", _FAILS, "Check the disk, and the kernel's log (`dmesg`)."
    DATABASE_DAMAGED = "error", "supervisor", _FAILS, "The log of litefs_run on {node} shows the repair.", run.LOGS
    WRITES_FAIL = "error", "supervisor", _NO_WRITES, _BOTH_LOGS, run.LOGS
    WRITES_WAIT = "error", "supervisor", _NO_WRITES, "Wait until the transaction has finished, or end its process."
    SERVER_DOWN = "error", "server", _FAILS, "Read the server's log, and restart litefs_run on {node}.", run.RESTART
    SERVER_UNREACHABLE = "warning", "server", _NO_WRITES, 'Check the server of {node}, its "URL", and the firewall.'
    SERVER_HELD = "warning", "server", "Requests wait.", "Wait until litefs_deploy has ended, or repeat its command."
    OVERLOADED = "warning", "server", _REFUSED, _SPEED_UP
    WORKER_EXITS = "error", "workers", _NO_JOBS, _LOG, run.LOGS
    WORKER_ORPHANS = "error", "supervisor", _NO_JOBS, "The commands start once these processes have ended."
    THREAD_DIED = "error", "workers", _NO_JOBS, _MOVE_THREAD
    TASK_INTERRUPTED = "warning", "workers", _NO_JOBS, _DISMISS_TASKS, run.DISMISS
    SCHEDULE_FAILED = "error", "workers", _NO_JOBS, "Read `litefs_deploy logs`, and run the command's unit again."
    CADDY_DOWN = "error", "server", _FAILS, "Run `systemctl start caddy` on {node}, or deploy."
    CERTIFICATE_EXPIRES = "error", "server", _NO_HTTPS, "Read `journalctl -u caddy` on {node}. Check DNS and port 80."
    ADDRESS_DOWN = "warning", "server", _FAILS, "Check port 443 of this address in the firewall, and its certificates."
    DNS_FAILS = "error", "server", _NO_DNS, _CHECK_PROVIDER
    RELEASE_OUTDATED = "warning", "server", _NOTHING, _CATCH_UP
    RELEASE_FAILED = "error", "server", _FAILS, _CORRECT_RELEASE
    UNFINISHED = "error", "server", _NO_WRITES, "Run the interrupted command of litefs_deploy again."
    BACKUP_FAILS = "error", "backup", _NOTHING, _CHECK_PRIMARY, run.CHECK
    NOT_BACKED_UP = "error", "backup", _NOTHING, "Copy it to another name, and delete it."
    BACKUP_UNTESTED = "error", "backup", _NOTHING, "Run `manage.py litefs_backups --verify`.", run.VERIFY
    ALERTS_FAIL = "warning", "alerts", _NOTHING, _CORRECT_ALERTS, run.TEST_ALERTS
    HEARTBEAT_FAILS = "warning", "alerts", _NOTHING, _CHECK_URL, run.TEST_ALERTS

    def __init__(
        self, level: Literal["warning", "error"], subject: str, effect: str, fix: str, command: str | None = None
    ) -> None:
        self.id = self.name.lower().replace("_", "-")
        self.level = level
        self.subject = subject
        self.effect = effect
        self.fix = fix
        self.command = command

    @property
    def affects_visitors(self) -> bool:
        return self.effect != _NOTHING

    def problem(self, message: str, node: str = "", fix: str = "") -> Problem:
        """Return a problem of this kind. `fix` replaces the usual fix and its command."""
        usual = self.fix.format(node=node or "that node")
        if self in (Rule.NODE_DOWN, Rule.VOTER_UNREACHABLE):  # a dead witness causes only the second
            usual = run.with_replacement(usual, node)
        usual = run.with_command(usual, self.command, node)
        return Problem(message, fix or usual, node, self.id)


# For a node that is down, these only repeat `node-down`.
SYMPTOMS = (Rule.VOTER_UNREACHABLE, Rule.SUPERVISOR_DOWN, Rule.SERVER_DOWN, Rule.SERVER_UNREACHABLE, Rule.ADDRESS_DOWN)


def join_by_cause(problems: Collection[Problem]) -> list[Problem]:
    """Return the problems without those that a `node-down` explains. Add a missing standby to its message.

    Problems that stop all writes remain, because they have fixes of their own. This is for people: programs get each
    broken rule.
    """
    down = [problem for problem in problems if problem.rule is Rule.NODE_DOWN]
    if not down:
        return list(problems)
    down_nodes = {problem.node for problem in down}
    risks = [problem for problem in problems if problem.rule is Rule.NO_STANDBY]
    joined = []
    for problem in problems:
        is_symptom = problem.node in down_nodes and problem.rule in SYMPTOMS
        if problem is down[0]:
            message = " ".join(part.message for part in (problem, *risks))
            joined.append(replace(problem, message=message))
        elif not is_symptom and problem not in risks:
            joined.append(problem)
    return joined
