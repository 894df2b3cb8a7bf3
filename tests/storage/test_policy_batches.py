"""Executions of one policy query that wait together run as a batch, each with its own result."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.features.lookups.sql_query import encode_sql_query, encode_sql_write
from proxy.limits.bounds import MAX_SQL_RESULT_BYTES
from proxy.limits.counters import SQL_SLOW_QUERIES, SQL_TOTAL_QUERIES
from proxy.limits.measures import SHM_COLUMNS_FOR_ALL_METRICS
from proxy.shm.process_table import ProcessTable
from proxy.storage.queries import QueryKind, QueryStatus, StorageQuery
from sipherd.testing.fake_worker import RecordingLog
from workers.storage import database, driver_statements, policy_sql_pool
from workers.storage.policy_sql import PolicySqlSession
from workers.storage.policy_sql_pool import (
    MAX_BATCHABLE_QUERY_DURATION_S,
    MAX_JOBS_PER_BATCH,
    PolicySqlJob,
    PolicySqlPool,
)

FAILED = QueryStatus.FAILED


def make_pool(readers: list[PolicySqlSession]) -> PolicySqlPool:
    slots = ProcessTable.create(None, 1, SHM_COLUMNS_FOR_ALL_METRICS)
    context: Any = SimpleNamespace(log=RecordingLog(), process_table_row=0, tables=SimpleNamespace(process_table=slots))
    handler: Any = None
    return PolicySqlPool(context, [reader.database for reader in readers], handler)


@pytest.fixture
def run_batch() -> Iterator[Any]:
    """Yield a function that runs a batch, and returns each job's first value or else its status."""
    sessions: dict[str, PolicySqlSession] = {}
    log: Any = RecordingLog()

    def run(urls: list[str], statement: str, values: list[Any], seconds: float = 30.0) -> list[Any]:
        readers = [sessions.setdefault(url, PolicySqlSession(url, log, True)) for url in urls]
        query = StorageQuery(QueryKind.POLICY_SQL_QUERY, 0, 0, [])
        jobs = [PolicySqlJob(query, statement, {"v": value}, 0.0) for value in values]
        results = make_pool(readers).run_queries(readers, jobs, seconds)
        return [rows[1][0] if len(rows) > 1 else status for status, rows in results]

    yield run
    for session in sessions.values():
        session.database.close()


@pytest.fixture
def url(sql_server) -> str:
    return sql_server.url("batches")


def test_values_cannot_end_a_statement_of_the_batch(url, run_batch):
    texts = ["a", "'; SELECT 'b", "\\'; SELECT 1; -- ", "%s %(v)s :v", "zoë"]
    for each_url in (url, "sqlite://"):
        assert run_batch([each_url], "SELECT :v AS v WHERE 7 % 4 = 3", texts) == [text.encode() for text in texts]


def test_a_failing_execution_does_not_fail_the_others(url, run_batch):
    several_rows = "SELECT (SELECT 1 UNION SELECT :v) AS v"
    assert run_batch([url], several_rows, [1, 2, 1, 3, 1]) == [b"1", FAILED, b"1", FAILED, b"1"]
    assert run_batch(["sqlite://"], "SELECT :v", [1, 1 << 70, 3]) == [b"1", FAILED, b"3"]


def test_a_result_that_is_too_large_does_not_reach_the_next_execution(url, run_batch):
    sizes = [1, MAX_SQL_RESULT_BYTES + 1, 2, 3, MAX_SQL_RESULT_BYTES + 1]
    large = QueryStatus.RESULT_TOO_LARGE
    for _ in range(2):
        results = run_batch([url], "SELECT repeat(chr(120), :v) AS v", sizes)
        assert results == [b"x", large, b"xx", b"xxx", large]


def test_a_value_that_the_driver_rejects_fails_only_its_execution(mariadb, run_batch):
    results = run_batch([mariadb.url("batches")], "SELECT :v", [1, float("nan"), 3])
    assert results == [b"1", FAILED, b"3"]


def test_a_long_batch_is_sent_in_several_parts(mariadb, run_batch, monkeypatch):
    monkeypatch.setattr(driver_statements, "MAX_PIPELINED_BYTES", 20)
    assert run_batch([mariadb.url("batches")], "SELECT :v", [1, 2, 3, 4, 5]) == [b"%d" % index for index in range(1, 6)]


def test_a_batch_ends_at_its_time_limit_and_the_connection_recovers(mariadb, run_batch):
    urls = [mariadb.url("batches")]
    results = run_batch(urls, "SELECT sleep(:v)", [0.15] * MAX_JOBS_PER_BATCH, 0.2)
    assert results[2:] == [QueryStatus.TIMED_OUT] * (MAX_JOBS_PER_BATCH - 2)
    assert run_batch(urls, "SELECT :v", [7, 8]) == [b"7", b"8"]


def test_each_execution_of_a_batch_is_counted(mariadb, monkeypatch):
    monkeypatch.setattr(database, "SLOW_QUERY_S", -1.0)
    log: Any = RecordingLog()
    for url in (mariadb.url("batches"), "sqlite://"):
        counters = ProcessTable.create(None, 1, SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
        session = PolicySqlSession(url, log, True, partial(database.add_statement_to_statistics, counters))
        session.query("SELECT :v", [{"v": 1}] * 3, 30.0, False, [])
        with pytest.raises(database.SqlStatementRejected):
            session.query("SELECT nothing", [{}], 30.0, False, [])
        session.database.close()
        assert (counters.get(SQL_TOTAL_QUERIES), counters.get(SQL_SLOW_QUERIES)) == (4, 4)


def test_a_batch_fails_over_to_the_next_database(url, run_batch):
    unreachable = "mysql://sipherd@127.0.0.1:1/batches"
    assert run_batch([unreachable, url], "SELECT :v + 1 AS v", [1, 2]) == [b"2", b"3"]
    assert run_batch([unreachable], "SELECT :v", [1, 2]) == [QueryStatus.UNAVAILABLE] * 2


def test_only_queries_that_are_known_to_be_fast_are_batched(monkeypatch):
    monkeypatch.setattr(policy_sql_pool, "MAX_QUERY_THREADS", 0)
    pool, select, delete = make_pool([]), "SELECT 1", "DELETE FROM t"

    def batch_sizes(kind: int, fields: Any, count: int) -> list[int]:
        for _ in range(count):
            pool.submit(StorageQuery(kind, 0, 0, fields))
        batches = [pool.wait_for_next_batch([]) for _ in range(pool.batch_queue.qsize())]
        for batch in batches:
            pool.stop_adding_to_batch(batch)
        return [len(batch) for batch in batches]

    query = (QueryKind.POLICY_SQL_QUERY, encode_sql_query(select, {}, 1.0))
    assert batch_sizes(*query, 2) == [1, 1]
    for statement in (select, delete):
        pool._record_duration(statement, time.monotonic() + 60)
    assert batch_sizes(*query, MAX_JOBS_PER_BATCH + 2) == [MAX_JOBS_PER_BATCH, 2]
    assert batch_sizes(*query, 1) == [1], "a batch is closed once a thread has taken it"
    assert batch_sizes(QueryKind.POLICY_SQL_WRITE, encode_sql_write(delete, {}, 1.0), 2) == [1, 1]
    pool._record_duration(select, time.monotonic() - 2 * MAX_BATCHABLE_QUERY_DURATION_S)
    assert batch_sizes(*query, 2) == [1, 1]


@pytest.mark.parametrize(("collect_s", "is_first_stuck"), [(600.0, False), (0.001, True)])
def test_a_batch_waits_briefly_for_the_previous_one(collect_s, is_first_stuck, monkeypatch):
    monkeypatch.setattr(policy_sql_pool, "MAX_BATCH_WAIT_S", collect_s)
    pool, may_finish = make_pool([]), threading.Event()
    sizes: queue.SimpleQueue[int] = queue.SimpleQueue()
    monkeypatch.setattr(pool, "_run_batch", lambda _, __, batch: (sizes.put(len(batch)), may_finish.wait()))
    pool._record_duration("SELECT 1", time.monotonic() + 60)
    query = StorageQuery(QueryKind.POLICY_SQL_QUERY, 0, 0, encode_sql_query("SELECT 1", {}, 1.0))
    pool.submit(query)
    assert sizes.get() == 1
    pool.submit(query)
    if is_first_stuck:
        assert sizes.get() == 1
    else:
        while not pool.batch_queue.empty():  # until another thread has the second batch
            time.sleep(0.001)
        pool.submit(query)
    may_finish.set()
    assert is_first_stuck or sizes.get() == 2
