"""Words of the product's messages that several tests need, because nothing else tells the cause.

Prefer an id, an exception or an effect. Words that only one test needs stay in that test. Some tests pass these to
`pytest.raises(match=...)`, so escape one there if it has a special character.
"""

# Nodes
IN_USE = "in use by another litefs_run"
NO_ANSWER_WITHIN = "did not answer within"
NO_PRIMARY = "There is no primary now"
NO_STANDBY = "No other node receives writes"  # one test waits for it, and others check that no node logs it
NOT_MOUNTED = "LiteFS is not mounted at"
QUERY_AT_IMPORT = "The site queries the database at import or in ready()"

# Commits
NOT_RECEIVED = "no other node has received it"
OUTCOME_UNKNOWN = "may or may not have succeeded"

# Migrations
ALL_MIGRATED = "All nodes have all migrations"
MISSING_DATABASE = "database 'default' (db.sqlite3) does not exist on this node yet."
TAKES_ROLE = "this node takes the primary role"

# Files and storage
BEING_WRITTEN = "another process is writing it"
CANNOT_CREATE = "does not exist, and user {user} cannot create it in {directory}"
NO_BUCKET = "the bucket does not exist"

# Jobs and logs
DID_NOT_RUN = "did not run on node"
HANDLER_FAILED = "a log handler has failed"

# litefs_deploy
MAY_LACK_WRITES = "may lack the last writes"
MIGRATES_AGAIN = "will apply its later migrations"
NEEDS_ROLLBACK = "unless you use `litefs_deploy rollback`"
ON_YOUR_COMPUTER = "On your computer:"
RETIRED = "was removed from the site or replaced"
