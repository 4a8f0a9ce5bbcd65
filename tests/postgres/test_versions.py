"""Table versions: kinds of write, orders of commits, and the cost for writers."""

from __future__ import annotations

import functools
import itertools
import random
from collections import Counter

import pytest

from tests.support.postgres import NEW_ID, TOTAL, Plain, Site, elsewhere
from tests.support.repetitions import seeds

pytestmark = pytest.mark.integration

LEVELS = "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"
PRUNE = "SELECT raftcache.prune(ARRAY['item'::regclass::bigint])"
ROWS = "SELECT count(*) FROM raftcache.changes WHERE tag = 'item'::regclass::bigint"
UPDATE = "UPDATE item SET n = n + 1"
UNLISTED = "SELECT sum(n) FROM unlisted"
INDIRECTIONS = f"""
    CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent SELECT generate_series(1, 9);
    ALTER TABLE item ADD FOREIGN KEY (id) REFERENCES parent ON UPDATE CASCADE ON DELETE CASCADE;
    CREATE VIEW items AS TABLE item; CREATE RULE also AS ON DELETE TO unlisted DO {UPDATE};
    CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {UPDATE}; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON unlisted INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION fire();
    CREATE FUNCTION total() RETURNS int LANGUAGE plpgsql
        AS 'BEGIN RETURN (SELECT sum(id + n) FROM items); END'"""
WRITES = [
    "WITH added AS (INSERT INTO item VALUES (5, 1)) SELECT",
    "INSERT INTO item VALUES (5, 1) ON CONFLICT (id) DO UPDATE SET n = 2",
    "COPY item FROM PROGRAM 'echo 6,1' CSV",
    "DELETE FROM items WHERE id = 6",
    "UPDATE parent SET id = 10 WHERE id = 5",
    "DELETE FROM parent WHERE id = 10",
    "DELETE FROM unlisted",
    "INSERT INTO unlisted VALUES (1)",
    "SELECT bump()",
    f"EXPLAIN ANALYZE {UPDATE}",
    f"DELETE FROM other; {UPDATE}",
    f"SET LOCAL ROLE app; {UPDATE}",
    f"SET LOCAL session_replication_role = replica; {UPDATE}",
    f"{UPDATE}; SET CONSTRAINTS ALL IMMEDIATE; CLOSE ALL; RESET ALL",
    f"BEGIN; SAVEPOINT s; {UPDATE}; ROLLBACK TO s; {UPDATE}; RELEASE s; COMMIT",
    f"BEGIN; {UPDATE}; SAVEPOINT s; {UPDATE}; ROLLBACK TO s; COMMIT",
    f"DO $$ BEGIN {UPDATE}; COMMIT; {UPDATE}; ROLLBACK; END $$",
    *(f"BEGIN ISOLATION LEVEL {level}; {UPDATE}; {UPDATE}; COMMIT" for level in LEVELS),
    "TRUNCATE parent CASCADE",
]
MERGE = "MERGE INTO item USING parent ON item.id = parent.id WHEN MATCHED THEN UPDATE SET n = 1"


def commit_many(writer: Plain, count: int) -> None:
    writer.sql(
        f"DO $$ BEGIN FOR i IN 1..{count} LOOP {UPDATE} WHERE false; COMMIT; END LOOP; END$$"
    )


def test_every_kind_of_write_invalidates(site: Site) -> None:
    site.sql(INDIRECTIONS)
    reader = site.reader()
    reader.warm("SELECT total()")
    for statement in [MERGE] * (site.connection.info.server_version >= 150000) + WRITES:
        site.sql(statement)
        assert reader.warm("SELECT total()") == "changed: item", statement


def test_unrelated_activity_keeps_result(site: Site) -> None:
    (reader := site.reader()).warm()
    for statement in f"{UPDATE}; ROLLBACK", "DELETE FROM other", "VACUUM (FREEZE, ANALYZE) item":
        site.sql(statement)
        assert reader.check() == "hit"


@pytest.mark.parametrize("gap", [False, True])
def test_commits_invalidate_in_any_order(site: Site, gap: bool) -> None:
    """Only after a gap, in which a later ID commits, does a snapshot list a running transaction."""
    reader, writers = site.reader(), [site.connect() for _ in range(3)]
    for order in itertools.permutations(writers):
        for row, writer in enumerate(writers, 1):
            writer.sql(f"BEGIN; {NEW_ID}")
            if gap:
                site.sql(NEW_ID)
            writer.write(row)
        for writer in order:
            reader.warm()
            writer.sql("COMMIT")
            site.sql(PRUNE)
            reader.check()


def test_commit_during_call_prevents_storing(site: Site) -> None:
    reader, earlier = site.reader(), site.begin()
    earlier.write(2)
    for commit in site.write, lambda: earlier.sql("COMMIT"), lambda: commit_many(site, 300):
        reader.read(TOTAL, commit)
        assert reader.outcome == "changed during the call: item"
    reader.warm()


def test_prepared_transaction_invalidates_at_commit(site: Site) -> None:
    reader = site.reader()
    site.sql(f"BEGIN; SELECT bump(); {PRUNE}; PREPARE TRANSACTION 'late'")
    try:
        commit_many(site, 300)
        reader.warm()
    finally:
        site.sql("COMMIT PREPARED 'late'")
    reader.warm()


def test_transaction_reads_its_own_writes(site: Site) -> None:
    (reader := site.reader(autocommit=False)).warm()
    reader.write(table="other")
    assert reader.check() == "hit"
    reader.sql("SAVEPOINT s")
    for _ in range(2):
        reader.sql(f"{UPDATE}; RESET ALL")
        assert reader.check() == "written or locked by the transaction: item"
    reader.sql("ROLLBACK TO s")
    assert reader.check() == "hit"


@pytest.mark.parametrize("level", LEVELS[1:])
def test_old_snapshot_bypasses_cache(site: Site, level: str) -> None:
    (reader := site.reader()).warm()
    reader.sql(f"BEGIN ISOLATION LEVEL {level}; SELECT")
    site.sql("TRUNCATE item")
    assert "isolation level" in reader.check()


def test_explicit_keys_invalidate_at_commit(site: Site) -> None:
    reader, writer = site.reader(), site.reader(autocommit=False)
    query = f"SELECT ({UNLISTED}) + ({TOTAL})"
    reader.warm(query, tags=["result"])
    for keys in ["tag"], ["result"], ["tag", *map(str, range(2000))]:
        writer.write(table="unlisted")
        writer.invalidate(*keys)
        reader.warm(query, tags=["tag"])
        assert "written" in writer.check(query, tags=["tag"])
        writer.commit()
        assert reader.warm(query, tags=["tag"]) == "changed: an explicit key"
    site.write()
    assert reader.warm(query, tags=["tag"]) == "changed: item"


def test_invalidation_can_precede_its_write(site: Site) -> None:
    writer = site.reader(autocommit=False)
    site.package.PostgresCache(site.client).invalidate(writer.connection, site.prefix + "tag")
    for _ in range(2):
        writer.check(UNLISTED, tags=["tag"])
        writer.write(table="unlisted")


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_random_interleaving_matches_uncached_function(site: Site, seed: int) -> None:
    """Each connection writes only its own row, so any wait or error is a defect."""
    rng, outcomes = random.Random(seed), Counter[str]()
    readers = [site.reader(url=site.url + "?options=-clock_timeout%3D1s") for _ in range(4)]
    queries = TOTAL, "SELECT sum(n) FROM other", f"SELECT ({TOTAL}) * 1000 + ({UNLISTED})"

    def act(number: int) -> None:
        reader, choice = readers[number], rng.random()
        if not reader.connection.info.transaction_status:
            level = rng.choices(LEVELS[:2], [4, 1])[0]
            reader.sql(f"BEGIN ISOLATION LEVEL {level}; SAVEPOINT s")
        elif choice < 0.3:
            reader.write(number + 1, rng.choice(["item", "item", "other"]))
        elif choice < 0.4:
            reader.write(number + 1, "unlisted")
            reader.invalidate("tag")
        elif choice < 0.7:
            reader.sql("COMMIT")
        else:
            reader.sql(rng.choice(["ROLLBACK", "SAVEPOINT s", "ROLLBACK TO s", NEW_ID, PRUNE]))

    for _ in range(400):
        own, *others = rng.sample(range(4), 4)
        query = rng.choice(queries)
        options = {"key": query, "tags": ["tag"] * (UNLISTED in query)}
        act(own)
        if rng.random() < 0.3:
            steps = [query, *(elsewhere(functools.partial(act, x)) for x in others)]
            before = readers[own].sql(query)
            result = readers[own].read(*rng.sample(steps, 4), **options)
            assert before <= result <= readers[own].sql(query)
            outcomes[readers[own].outcome.partition(":")[0]] += 1
        outcomes[readers[own].check(query, **options).partition(":")[0]] += 1
    assert outcomes["hit"] > 50
    assert outcomes["changed"] > 20
    assert outcomes["changed during the call"]


# -- The cost for writers


@pytest.mark.parametrize("level", LEVELS)
def test_writers_neither_wait_nor_conflict(site: Site, level: str) -> None:
    writers = [site.reader() for _ in range(3)]
    for _ in range(3):
        site.sql(f"BEGIN ISOLATION LEVEL SERIALIZABLE; {UPDATE}; COMMIT")  # leaves rows to prune
    for writer in writers:
        writer.sql(f"BEGIN ISOLATION LEVEL {level}; SET lock_timeout = 100")
        writer.check("SELECT sum(n) FROM other")
    for row, writer in enumerate(writers[:2], 5):
        writer.sql(f"INSERT INTO item VALUES ({row}); {PRUNE}")
        writer.invalidate("tag")
    assert not site.sql("""SELECT relname FROM pg_locks JOIN pg_class ON oid = relation
        WHERE mode = 'SIReadLock' AND relnamespace = 'raftcache'::regnamespace""")
    for writer in writers:
        writer.sql(f"{PRUNE}; COMMIT")


@pytest.mark.parametrize("level", LEVELS[:2])
def test_writers_prune(site: Site, level: str) -> None:
    site.sql(f"SET default_transaction_isolation = '{level}'")
    # A restored dump can have a position in the future.
    site.sql("INSERT INTO raftcache.pruned VALUES ('item'::regclass::bigint, '9999999')")
    commit_many(site, 1500)
    assert site.sql(ROWS) < 1400


def test_miss_prunes_for_serializable_writers(site: Site) -> None:
    site.sql("SET default_transaction_isolation = serializable")
    commit_many(site, 300)
    (reader := site.reader()).sql("BEGIN READ ONLY")
    reader.warm(key="first")
    assert site.sql(ROWS) == 300
    reader.commit()
    reader.warm(key="second")
    assert site.sql(ROWS) == 1


def test_work_is_bounded_beside_old_snapshot(site: Site) -> None:
    reader = site.reader(autocommit=False)
    fetched = """SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::int FROM pg_class
        WHERE relnamespace = 'raftcache'::regnamespace"""

    def buffers_after(commits: int) -> int:
        """Return the buffers that a miss, a hit, a write and pruning access."""
        commit_many(site, commits)
        site.sql(PRUNE)
        before = reader.sql(fetched)
        reader.warm()
        reader.sql(f"{UPDATE}; {PRUNE}")
        after = reader.sql(fetched)
        reader.commit()
        return after - before

    site.write()
    site.sql("ANALYZE raftcache.changes")
    for _ in range(6):  # PostgreSQL then keeps its plans
        buffers_after(1)
    site.begin("REPEATABLE READ")
    early = buffers_after(500)
    assert buffers_after(10_000) < 1.5 * early
