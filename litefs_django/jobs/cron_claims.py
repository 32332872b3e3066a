"""The table in which a primary records each cron job before it starts it, so that no later primary starts it again.

    litefs_job_claims
    job                 due             node    token
    9f86d081884c7d65    1798761600.4    web1    4be0643f1d98573b

`job` is a digest of the command, whose arguments may be secret. `due` is the Unix time at which cron has started it on
`node`. With `token`, that node can tell whether it has given the claim back (ipc/unstarted_jobs.py). It is NULL if the
node cannot tell.

The table has no migration: the first claim creates it. Its rows matter for an hour at most, so an import or a restore
needs to keep none.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from django.db import connections, transaction

TABLE = "litefs_job_claims"
MAX_WAIT = 3600.0  # seconds for which a run waits for a primary
MAX_SKEW = 30.0  # seconds between the starts of one run on two nodes; half of cron's shortest interval

_CLAIMS_OF_OTHERS = f"SELECT * FROM {TABLE} WHERE job = %s AND node != %s AND due > %s AND due <= %s"


@dataclass(frozen=True, slots=True)
class Claim:
    node: str
    token: str | None = None  # the table of format 11 has no such column


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRun:
    """One start of a job on this node. `previous` is the `due` of the start before it, if that is known.

    Cron does not tell a command when it was due, and the nodes start it at slightly different times. So a claim is for
    the same run if it is near in time, and from another node: a node that starts a command twice wants two runs.
    """

    alias: str
    job: str
    node: str
    due: float
    previous: float | None = None

    @property
    def _same_run(self) -> list[str | float]:
        """The parameters of _CLAIMS_OF_OTHERS."""
        earliest = self.due - MAX_SKEW
        if self.previous is not None and self.previous < self.due:
            # A claim that is nearer to the previous start belongs to that one.
            earliest = max(earliest, (self.previous + self.due) / 2)
        return [self.job, self.node, earliest, self.due + MAX_SKEW]

    def find_claims(self) -> set[Claim]:
        """Return the other nodes' claims of this run. Raise DatabaseError."""
        connection = connections[self.alias]
        if TABLE not in connection.introspection.table_names():
            return set()
        with connection.cursor() as cursor:
            cursor.execute(_CLAIMS_OF_OTHERS, self._same_run)
            return {Claim(*columns) for _job, _due, *columns in cursor.fetchall()}

    def claim(self, token: str | None, given_back: Iterable[Claim] = ()) -> bool:
        """Return True once this node's claim is saved; False if another node has one. Raise DatabaseError.

        The claims in `given_back` are deleted first. After an unknown outcome, call this again. It then adds a second
        row, whose commit also confirms the first.
        """
        connection = connections[self.alias]
        # Outside of the transaction: if the table exists, this is a read, whose snapshot another write could outdate.
        with connection.cursor() as cursor:
            cursor.execute(f"CREATE TABLE IF NOT EXISTS {TABLE} (job text, due real, node text, token text)")
        with transaction.atomic(self.alias), connection.cursor() as cursor:
            # This also deletes the rows that a wrong clock has put into the future.
            cursor.execute(f"DELETE FROM {TABLE} WHERE abs(due - %s) > %s", [self.due, 2 * MAX_WAIT])
            cursor.execute("SELECT name FROM pragma_table_info(%s) WHERE name = 'token'", [TABLE])
            if not cursor.fetchall():  # format 11
                cursor.execute(f"ALTER TABLE {TABLE} ADD COLUMN token text")
            for claim in given_back:
                cursor.execute(f"DELETE FROM {TABLE} WHERE token = %s", [claim.token])
            cursor.execute(
                f"INSERT INTO {TABLE} (job, due, node, token) SELECT %s, %s, %s, %s "
                f"WHERE NOT EXISTS ({_CLAIMS_OF_OTHERS})",
                [self.job, self.due, self.node, token, *self._same_run],
            )
            return bool(cursor.rowcount)
