"""Exceptions of the database backend."""

from django.db.utils import DEFAULT_DB_ALIAS, OperationalError

from litefs_django.conf.settings import Node

# For an error that a test raises.
_ANY_NODE = Node(name="replica", address="127.0.0.1")


class _ErrorWithAlias(OperationalError):
    """An error of the database `alias`. All arguments are in `args`, so that it can be pickled."""

    def __init__(self, message: str = "", alias: str = DEFAULT_DB_ALIAS) -> None:
        super().__init__(message, alias)
        self.alias = alias

    def __str__(self) -> str:
        return str(self.args[0])


class NotPrimaryError(_ErrorWithAlias):
    """A write on a node that is not the primary. Nothing was written.

    `alias` is the alias of the database, `node` is this node, `primary` is None if no primary is known.
    """

    def __init__(
        self, message: str = "", alias: str = DEFAULT_DB_ALIAS, node: Node = _ANY_NODE, primary: Node | None = None
    ) -> None:
        super().__init__(message, alias)
        self.args += (node, primary)
        self.node = node
        self.primary = primary


class CommitOutcomeUnknown(_ErrorWithAlias):
    """The backend could not confirm a commit, which may or may not have succeeded. Check before you retry."""


class ReadCanceled(_ErrorWithAlias):
    """The read blocked replication for too long, or a new primary. Use shorter transactions, or read on the primary."""


class ForwardRequest(BaseException):
    """Stops a view on this node, so that the middleware can start the request again on the primary.

    It derives from BaseException so that `except Exception` in the project or in Django does not catch it. `error` is
    the NotPrimaryError, or the OperationalError raised because LiteFS is not running.
    """

    def __init__(self, error: OperationalError) -> None:
        super().__init__(error)
        self.error = error
