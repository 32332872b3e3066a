"""Faults in further parts of the package."""

from tests.seeded_faults.fault import Fault

FAULTS = [
    Fault(
        name="an interrupted cleanup is not repeated",
        breaks="interrupts",
        right="except BaseException:\n        cleanup()\n",
        wrong="except BaseException:\n",
        test="tests/cluster/test_interrupts.py::test_on_the_primary[quick-single]",
    ),
    Fault(
        name="a statement in a group may violate a foreign key",
        breaks="group commits",
        right="if self._probe() == self._usual_comparisons:",
        wrong="if True:",
        test="tests/mount/backend/test_groups.py::test_no_statement_sees_a_row_that_violates_a_key",
    ),
    Fault(
        name="a group keeps a statement that has failed",
        breaks="group commits",
        right='self._connection.execute("ROLLBACK TO statement")',
        wrong="pass",
        test="tests/mount/backend/test_groups.py::test_a_statement_between_two_others",
    ),
    Fault(
        name="a group mixes files",
        breaks="group commits",
        right="(os.getpid(), database_file.alias, database_file.path, *options.items(), *pragmas)",
        wrong="pragmas[-1]",
        test="tests/mount/backend/test_random_groups.py::test_random_programs[0]",
    ),
    Fault(
        name="a group's changes are not counted",
        breaks="group commits",
        right="self.offset += total_changes",
        wrong="pass",
        test="tests/mount/backend/test_random_groups.py::test_random_programs[0]",
    ),
    Fault(
        name="the commit of a killed writer is not repaired",
        breaks="killed writers",
        right="lambda: self.wal_index.repair(max(0.0, timeout - waited))",
        wrong="lambda: None",
        test="tests/mount/backend/test_kill_points.py::test_kill_points[small commit]",
    ),
    Fault(
        name="read-your-writes compares the wrong way",
        breaks="READS",
        right="current is not None and current < txid",
        wrong="current is not None and current > txid",
        test="tests/unit/forwarding/test_replicas.py::test_reads_need_the_visitors_last_write[8-web2]",
    ),
    Fault(
        name="an unanswered page starts a third time",
        breaks="READS",
        right="if not self.original.may_repeat or may_still_run:",
        wrong="if may_still_run:",
        test="tests/unit/forwarding/test_repeating.py::test_starts_of_a_view[GET-/reads/-2-this node takes over]",
    ),
    Fault(
        name="the signature of a forwarded request is not checked",
        breaks="signatures",
        right="hmac.compare_digest(mac, _mac(key, payload, parts))",
        wrong="True",
        test="tests/unit/forwarding/wire/test_signing.py::test_changed_request",
    ),
    Fault(
        name="a switchover does not wait for running forms",
        breaks="planned changes",
        right="        self._let_views_finish()\n",
        wrong="",
        test="tests/unit/supervisor/primary_change/test_switchover.py::test_gives_up_for_a_write_that_does_not_end",
    ),
    Fault(
        name="a restore does not compare the checksum",
        breaks="the backup",
        right="if checksum != plan.end.after:",
        wrong="if False:",
        test="tests/unit/backup/test_moments.py::test_a_result_with_another_checksum",
    ),
    Fault(
        name="two migrations may run at once",
        breaks="migrations",
        right="if not lock.acquire(timeout=0):",
        wrong="if False:",
        test="tests/unit/migrating/test_migration_lock.py::test_no_migration_begins_during_another_one",
    ),
    Fault(
        name="the last DNS record is removed",
        breaks="DNS",
        right=" if record.type in serving or _main_type(verdicts) in serving",
        wrong="",
        test="tests/unit/deploy/records/test_plan.py::test_changes",
    ),
    Fault(
        name="a subcommand ignores --dry-run",
        breaks="options of litefs_deploy",
        right="if is_given and option not in",
        wrong="if False and option not in",
        test="tests/unit/deploy/commands/test_arguments.py::test_a_keyword_that_the_subcommand_would_ignore",
    ),
]
