"""Faults against the opening and the section "Guaranteed" of docs/explanation/guarantees.md, in their order."""

from enum import StrEnum

from tests.seeded_faults.fault import Fault


class Promise(StrEnum):
    SURVIVAL = "an acknowledged write survives"
    STANDBYS = "writes wait for their standbys"
    ONE_PRIMARY = "one primary"
    READ_ONLY = "replicas cannot write"
    MAJORITY = "any majority keeps the site running"
    POWER_CUT = "a power cut of all machines loses nothing"
    NO_OLD_DATA = "no return to old data"
    NO_DAMAGE = "no primary with known damage"
    OUTCOME = "a commit learns its outcome"
    VIEW_ONCE = "a view starts at most once"
    ON_PRIMARY = "a view starts on the primary"
    FUNCTION_ONCE = "@runs_on_primary starts at most once"
    CRON_ONCE = "a cron job starts at most once"
    WORKER_ONCE = "a task of litefs_worker starts at most once"
    HUEY_ONCE = "a task of DatabaseHuey starts at most once"
    CURRENT = "views see all acknowledged writes"
    SAVED_READS = "only rows that the cluster keeps are read"
    WHOLE = "whole transactions"
    FILES = "a closed file is as safe as a row"
    FIRST_START = "the first start shares all uploads"


FAULTS = [
    Fault(
        name="a commit does not wait for the standby",
        breaks=Promise.SURVIVAL,
        right="if self.confirmation.pending is not earlier:",
        wrong="if False:",
        test="tests/mount/backend/test_primary.py::test_commits_of_an_iterator_wait_at_once",
    ),
    Fault(
        name="a group of statements does not wait for the standby",
        breaks=Promise.SURVIVAL,
        right="statement.outcome.wait_for_standby()",
        wrong="pass",
        test="tests/mount/backend/test_groups.py::test_each_caller_waits_for_the_standby",
    ),
    Fault(
        name="a commit needs no new TXID",
        breaks=Promise.SURVIVAL,
        right="if before is None or txid != before.txid:",
        wrong="if True:",
        test="tests/mount/backend/test_ignored_commits.py::test_an_ignored_commit_is_not_acknowledged",
    ),
    Fault(
        name="a standby confirms what is not on its disk",
        breaks=Promise.SURVIVAL,
        right="applied = self._wait_for_litefs(batch.positions, stream)",
        wrong="applied = batch.positions",
        test="tests/unit/cluster/standby/test_receipts.py::test_what_the_spool_cannot_take_is_confirmed_once_it_is_applied[large]",
    ),
    Fault(
        name="the standby's spool stays in the page cache",
        breaks=Promise.SURVIVAL,
        right="os.O_WRONLY | os.O_DSYNC | os.O_CLOEXEC",
        wrong="os.O_WRONLY | os.O_CLOEXEC",
        test="tests/unit/cluster/test_syncing.py::test_the_spool_is_written_through_to_the_disk",
    ),
    Fault(
        name="a switchover does not wait for the last transactions",
        breaks=Promise.SURVIVAL,
        right="        self._block_commits(gate)\n        self._wait_until_caught_up()",
        wrong="        self._block_commits(gate)",
        test="tests/unit/supervisor/primary_change/test_switchover.py::test_waits_for_the_last_commit",
    ),
    Fault(
        name="five nodes have only one standby",
        breaks=Promise.STANDBYS,
        right="return max(1, (len(self.members) - 1) // 2)",
        wrong="return 1",
        test="tests/unit/cluster/standby/test_selection.py::test_five_nodes_have_two_standbys",
    ),
    Fault(
        name="the primary of three nodes saves alone",
        breaks=Promise.STANDBYS,
        right="return self.is_strict or sum(self.member.may_succeed(name) for name in willing) >= 2",
        wrong="return self.is_strict",
        test="tests/unit/cluster/standby/test_selection.py::test_it_never_saves_alone_beside_two_replicas[None]",
    ),
    Fault(
        name="the role is not checked after a commit",
        breaks=Promise.ONE_PRIMARY,
        right='if current is not Role.PRIMARY:\n            what = "this node lost',
        wrong='if False:\n            what = "this node lost',
        test="tests/unit/db/backends/sqlite3/writing/test_confirmation.py::test_a_replaced_primary_acknowledges_nothing",
    ),
    Fault(
        name="a primary without a lease is not stopped",
        breaks=Promise.ONE_PRIMARY,
        right="        if not is_replica:\n            logger.error(",
        wrong="        if is_replica:\n            logger.error(",
        test="tests/unit/supervisor/watches/test_fence.py::test_kills_primary_before_its_lease_expires",
    ),
    Fault(
        name="a lease expires without a margin",
        breaks=Promise.ONE_PRIMARY,
        right="return self.ttl + self.margin",
        wrong="return self.ttl",
        test="tests/unit/cluster/raft/rules/test_timing.py::test_lease_times_are_in_order[1.3-0.2]",
    ),
    Fault(
        name="a lease that was renewed expires",
        breaks=Promise.ONE_PRIMARY,
        right="if state.lease is None or command.renewals != state.lease.renewals:",
        wrong="if state.lease is None:",
        test="tests/unit/cluster/raft/rules/test_state.py::test_renewed_lease_does_not_expire",
    ),
    Fault(
        name="a switchover does not block commits",
        breaks=Promise.ONE_PRIMARY,
        right="        self._block_commits(gate)\n        self._wait_until_caught_up()",
        wrong="        self._wait_until_caught_up()",
        test="tests/unit/supervisor/primary_change/test_switchover.py::test_switches_over_while_commits_are_blocked",
    ),
    Fault(
        name="COMMIT does not take the commit lock",
        breaks=Promise.ONE_PRIMARY,
        right="lambda: self.locks.take_commit_lock(role.is_unusable)",
        wrong="lambda: False",
        test="tests/mount/backend/test_primary.py::test_a_commit_by_set_autocommit_waits_for_the_commit_lock",
    ),
    Fault(
        name="a replica opens its database for writing",
        breaks=Promise.READ_ONLY,
        right='"rw" if is_primary else "ro"',
        wrong='"rw"',
        test="tests/mount/backend/test_replica.py::test_a_write_is_refused",
    ),
    Fault(
        name="a standby takes over without applying its spool",
        breaks=Promise.MAJORITY,
        right="            await self._apply_spool()\n",
        wrong="            pass\n",
        test="tests/unit/cluster/election/test_lease.py::test_a_standby_whose_spool_does_not_continue_its_data",
    ),
    Fault(
        name="after a restart of all nodes, the election waits for each of them",
        breaks=Promise.MAJORITY,
        right="is_majority_known = 2 * len(stored_by & with_record) > len(stored_by)",
        wrong="is_majority_known = stored_by <= with_record",
        test="tests/unit/cluster/raft/rules/test_in_sync.py::test_a_majority_of_those_that_stored_the_record_must_be_known",
    ),
    Fault(
        name="an atomic write of a file is not synced",
        breaks=Promise.POWER_CUT,
        right="        os.fsync(self._descriptor)\n",
        wrong="",
        test="tests/unit/cluster/test_syncing.py::test_a_vote_is_on_the_disk_before_it_counts",
    ),
    Fault(
        name="a record that the cluster has lost becomes valid again",
        breaks=Promise.POWER_CUT,
        right="version=max(self.version, first_of_term)",
        wrong="version=self.version",
        test="tests/unit/cluster/raft/rules/test_in_sync.py::test_a_new_term_outranks_versions_that_only_a_lost_node_has_stored",
    ),
    Fault(
        name="a candidate does not compare its data with the record",
        breaks=Promise.NO_OLD_DATA,
        right="if record.allows(name, self.positions, received):",
        wrong="if True:",
        test="tests/unit/cluster/election/test_lease.py::test_reason_of_a_refusal",
    ),
    Fault(
        name="a node whose disk is an old image may take over",
        breaks=Promise.NO_OLD_DATA,
        right="return has_reached(positions, parse_positions(self.settled))",
        wrong="return True",
        test="tests/unit/cluster/raft/rules/test_in_sync.py::test_who_may_become_the_primary",
    ),
    Fault(
        name="LiteFS starts with an invalid header",
        breaks=Promise.NO_DAMAGE,
        right="if not invalid and self._is_retry_due():",
        wrong="if self._is_retry_due():",
        test="tests/unit/supervisor/processes/test_database_repair.py::test_litefs_never_starts_with_an_invalid_header",
    ),
    Fault(
        name="a switchover accepts a damaged node",
        breaks=Promise.NO_DAMAGE,
        right="    tolerated = Defect.NOT_READY\n",
        wrong="    tolerated = Defect.NOT_READY | Defect.DAMAGED\n",
        test="tests/unit/supervisor/primary_change/test_decision.py::test_each_reason_against_each_defect[promote-starting held]",  # noqa: E501
    ),
    Fault(
        name="a lost commit counts as saved",
        breaks=Promise.OUTCOME,
        right="        if txid <= self.kept.get(database, 0):\n",
        wrong="        if txid <= self.kept.get(database, 0) + 1:\n",
        test="tests/unit/cluster/standby/test_outcomes.py::test_verdicts",
    ),
    Fault(
        name="a commit returns although the cluster has given it up",
        breaks=Promise.OUTCOME,
        right="        if not is_saved:\n            if self.is_in_request:",
        wrong="        if is_saved is None:\n            if self.is_in_request:",
        test="tests/unit/db/backends/sqlite3/writing/test_confirmation.py::test_the_next_primary_decides",
    ),
    Fault(
        name="an unknown outcome is reported as a loss",
        breaks=Promise.OUTCOME,
        right='raise as_unknown_outcome(file.alias, f"{why}, and {error}") from None',
        wrong='raise as_lost(file.alias, f"{why}, and {error}") from None',
        test="tests/unit/db/backends/sqlite3/writing/test_confirmation.py::test_without_a_next_primary_the_outcome_is_unknown",
    ),
    Fault(
        name="each page may start again, as if it were in READS",
        breaks=Promise.VIEW_ONCE,
        right="        if not self.route.is_page_in_reads:\n",
        wrong="        if False:\n",
        test="tests/unit/forwarding/test_repeating.py::test_starts_of_a_view[GET-/-1-another node takes over]",
    ),
    Fault(
        name="a node without a primary runs any page",
        breaks=Promise.ON_PRIMARY,
        right="return route.is_page_in_reads and routing",
        wrong="return not route.is_write and routing",
        test="tests/unit/forwarding/test_replicas.py::test_a_node_without_a_primary_serves_only_static_files[failover]",
    ),
    Fault(
        name="a page in READS starts again after it has called the function",
        breaks=Promise.FUNCTION_ONCE,
        right="            with _only_once():\n                return function_calls.run(name, args, kwargs)",
        wrong="            return function_calls.run(name, args, kwargs)",
        test="tests/unit/forwarding/test_repeating.py::test_a_page_calls_a_function_that_must_not_be_repeated[silence-charge_on_primary]",
    ),
    Fault(
        name="an unanswered call is sent again like a page in READS",
        breaks=Promise.FUNCTION_ONCE,
        right="self.route = Route(is_write=True)",
        wrong="self.route = Route(may_run_on_replica=True)",
        test="tests/unit/forwarding/test_function_caller.py::test_an_unanswered_call_is_not_sent_to_the_next_primary",
    ),
    Fault(
        name="a claim counts although another node has one",
        breaks=Promise.CRON_ONCE,
        right="*self._same_run],\n            )\n            return bool(cursor.rowcount)",
        wrong="*self._same_run],\n            )\n            return True",
        test="tests/unit/jobs/test_cron_claims.py::test_a_later_primary_starts_only_other_runs[later0-True]",
    ),
    Fault(
        name="the primary starts a job without a claim",
        breaks=Promise.CRON_ONCE,
        right="if self._uses_claims() and not self._claim():",
        wrong="if False:",
        test="tests/unit/jobs/test_cron.py::test_the_job_starts_only_after_a_saved_claim",
    ),
    Fault(
        name="an interrupted task is queued again by default",
        breaks=Promise.WORKER_ONCE,
        right="        if not repeats:\n            _fail(result, TaskInterrupted(task))\n        elif _has",
        wrong="        if _has",
        test="tests/system/third_party/test_worker.py::test_an_interrupted_task_does_not_start_again",
    ),
    Fault(
        name="an interrupted task runs again",
        breaks=Promise.HUEY_ONCE,
        right="            task.execute = partial(_fail, task)\n",
        wrong="",
        test="tests/unit/test_huey.py::test_the_next_consumer_fails_interrupted_tasks[options0]",
    ),
    Fault(
        name="a replica runs pages that are not in READS",
        breaks=Promise.CURRENT,
        right="if self.route.may_run_on_replica:\n",
        wrong="if self.cookie is not None and not self.route.is_write:\n",
        test="tests/unit/forwarding/test_replicas.py::test_only_pages_in_reads_run_here[GET-/-web2]",
    ),
    Fault(
        name="a query does not wait for what it has read",
        breaks=Promise.SAVED_READS,
        right="connection.saved_reads.wait(None if connection.reads.was_in_transaction else self.end_read)",
        wrong="pass",
        test="tests/cluster/raft/test_unconfirmed_reads.py::test_each_reader_waits_until_the_standby_confirms[a query]",
    ),
    Fault(
        name="a guessed TXID needs no proof",
        breaks=Promise.SAVED_READS,
        right="if _matches.get(file.path) == match:",
        wrong="if True:",
        test="tests/mount/backend/test_last_txid.py::test_a_wrong_guess_is_not_the_txid",
    ),
    Fault(
        name="a replica mixes cached pages with those of a snapshot",
        breaks=Promise.WHOLE,
        right="connection.raise_if_replaced()\n        except sqlite3.Error:\n            self._end_statement()",
        wrong="pass\n        except sqlite3.Error:\n            self._end_statement()",
        test="tests/mount/backend/test_changes.py::test_a_snapshot_just_before_a_read",
    ),
    Fault(
        name="atomic() on the primary begins no transaction",
        breaks=Promise.WHOLE,
        right="if view is ViewTransaction.READS and not self.connection.is_writable:",
        wrong="if view is ViewTransaction.READS or self.connection.is_writable:",
        test="tests/mount/backend/test_primary.py::test_an_atomic_block_is_one_transaction",
    ),
    Fault(
        name="close() returns before the file is saved",
        breaks=Promise.FILES,
        right='has killed its writer")\n        file.save()\n',
        wrong='has killed its writer")\n',
        test="tests/unit/directories/test_file_system.py::test_close_saves_beside_another_handle_with_two_descriptors",
    ),
    Fault(
        name="a new node waits for no other one",
        breaks=Promise.FIRST_START,
        right="self._set_awaited(set(config.others))",
        wrong="self._set_awaited(set())",
        test="tests/unit/supervisor/processes/test_first_copy.py::test_a_first_start_waits_for_each_node_also_after_a_crash",
    ),
]
