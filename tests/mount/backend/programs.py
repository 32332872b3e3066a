"""Random transactions as SQL, which run on LiteFS and on a plain file with the same results.

Besides SQL, a program contains actions that begin with "!". `test_random_transactions.Side` has a method for each.
"""

from random import Random

Program = list[str]

_COLUMNS = "(id INTEGER PRIMARY KEY, number INTEGER UNIQUE, text TEXT NOT NULL)"

SCHEMA = [
    f"CREATE TABLE a {_COLUMNS}",
    f"CREATE TABLE b {_COLUMNS}",
    "CREATE TABLE child (id INTEGER PRIMARY KEY, a INTEGER REFERENCES a (id), text TEXT)",
    "CREATE VIRTUAL TABLE search USING fts5 (text)",
    "CREATE TRIGGER b_search AFTER INSERT ON b WHEN new.id % 3 = 0 BEGIN "
    "INSERT INTO search (rowid, text) VALUES (new.id, substr(new.text, 1, 20) || ' ' || new.id); END",
    "CREATE TRIGGER b_limit AFTER INSERT ON b WHEN new.number % 200 = 199 BEGIN SELECT RAISE(ABORT, 'limit'); END",
]

_OTHER_STEPS: list[Program] = [
    ["CREATE INDEX text_index ON a (text)"],
    ["DROP INDEX text_index"],
    ["INSERT INTO child (a, text) SELECT id, text FROM a"],
    ["INSERT INTO child (a, text) SELECT id + 1, text FROM a RETURNING id"],  # the last one has no parent
    ["DELETE FROM child"],
    ["CREATE TEMP TABLE copy AS SELECT * FROM a", "DROP TABLE temp.copy"],
    ["INSERT INTO search (search) VALUES ('optimize')"],
    ["!open cursor"],
    ["!write blob"],
    ["!begin reading"],
    ["!end reading"],
    ["!checkpoint PASSIVE"],
    ["!checkpoint TRUNCATE"],
]


def random_program(random: Random, transactions: int) -> Program:
    """Return the steps of this number of transactions, and a few outside of them."""
    program = []
    for _ in range(transactions):
        if random.random() < 0.3:
            program += _statement(random)
        program += [
            random.choice(["BEGIN IMMEDIATE", "BEGIN IMMEDIATE", "BEGIN", "SAVEPOINT outer"]),
            *_block(random, 0),
            random.choices(["COMMIT", "ROLLBACK", "!reconnect"], [8, 1, 1])[0],
        ]
    return program


def _block(random: Random, depth: int) -> Program:
    """Return a few statements, some of them inside savepoints."""
    program = []
    for _ in range(random.choice([0, 1, 1, 2, 2, 4])):
        if depth < 3 and random.random() < 0.5:
            end = random.choice([["RELEASE s"], ["ROLLBACK TO s", "RELEASE s"], ["ROLLBACK TO s"]])
            program += ["SAVEPOINT s", *_block(random, depth + 1), *end]
        else:
            program += _statement(random)
    return program


def _statement(random: Random) -> Program:
    table = random.choice("ab")
    choice = random.random()
    if choice < 0.4:
        return [_insert(random, table)]
    if choice < 0.6:
        return [_update(random, table)]
    if choice < 0.65:
        return [f"DELETE FROM {table} WHERE id % {random.randint(1, 5)} = 0"]
    if choice < 0.7:  # a migration that changes the table
        return [
            f"CREATE TABLE new {_COLUMNS}",
            f"INSERT INTO new SELECT * FROM {table}",
            f"DROP TABLE {table}",
            f"ALTER TABLE new RENAME TO {table}",
        ]
    return random.choice(_OTHER_STEPS)


def _insert(random: Random, table: str) -> str:
    """Return a statement that inserts up to 120 rows. It may fail at the last one."""
    count = random.choice([1, 1, 2, 10, 40, 120])
    last = random.choice(["NULL", _text(random, "i"), _text(random, "i")])
    return (
        f"INSERT {_on_conflict(random)}INTO {table} (number, text) "
        f"WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {count}) "
        f"SELECT {random.randrange(2000)} + i, CASE i WHEN {count} THEN {last} ELSE {_text(random, 'i')} END FROM s"
    )


def _update(random: Random, table: str) -> str:
    """Return a statement that updates many rows. It may fail at the last one."""
    text = _text(random, "id")
    if random.random() < 0.3:
        text = f"CASE id WHEN (SELECT max(id) FROM {table}) THEN NULL ELSE {text} END"
    return f"UPDATE {_on_conflict(random)}{table} SET text = {text} WHERE id % {random.randint(1, 7)} = 0"


def _text(random: Random, row: str) -> str:
    return f"printf('%.*c', {random.choice([1, 40, 700, 3000, 9000])}, char(97 + {row} % 26)) || {row}"


def _on_conflict(random: Random) -> str:
    return random.choice(["", "", "", "", "OR FAIL ", "OR IGNORE ", "OR REPLACE ", "OR ROLLBACK "])
