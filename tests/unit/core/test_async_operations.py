"""Tests for async policy operations: each completes once, or as `TIMED_OUT`, for one policy."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from enum import Enum
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

import sipherd
from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.core.async_operations import TIMED_OUT, AsyncOperation, rounded_timeout_s
from proxy.core.relay_future import RelayFuture
from proxy.features.lookups.http_lookup import (
    FAILURE_TEXT_BY_CODE,
    LOOKUP_OK,
    LOOKUP_RESPONSE_TOO_LARGE,
    HttpLookupClient,
    HttpLookupRequest,
    HttpResult,
    encode_http_result,
    validate_http_request,
)
from proxy.features.lookups.sql_query import (
    PendingSqlWrite,
    PolicySqlClient,
    SqlResult,
    decode_sql_query,
    encode_sql_query,
    encode_sql_write,
    to_sql_result,
)
from proxy.limits import bounds
from proxy.limits.bounds import (
    MAX_SQL_PARAM_BYTES,
    MAX_SQL_PARAMS,
    MAX_SQL_ROWS,
    MAX_SQL_STATEMENT_BYTES,
    SQL_TIMEOUT_SECONDS,
)
from proxy.storage.queries import FieldValues, QueryStatus
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import fill_pending_slots, raising_policy
from tests.support.calls.world import World, address
from tests.support.policy_text import EVERY_REQUEST
from workers.runtime.storage_client import StorageResult

PHONE = address("192.0.2.1:5060")


def invite(number: int) -> bytes:
    return (
        b"INVITE sip:bob@example.com SIP/2.0\r\n"
        b"Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK%d\r\n"
        b"From: <sip:alice@example.com>;tag=1\r\nTo: <sip:bob@example.com>\r\nCall-ID: %d\r\n"
        b"CSeq: 1 INVITE\r\nContent-Length: 0\r\n\r\n" % (number, number)
    )


class AwaitingPolicy:
    """A policy that awaits an `AsyncOperation` and replies according to its result."""

    def __init__(self) -> None:
        self.operations: list[AsyncOperation] = []
        self.results: list[object] = []

    async def __call__(self, request: sipherd.Request) -> None:
        pending = AsyncOperation()
        self.operations.append(pending)
        self.world.worker.pending_policy_operations.try_add_with_timeout(pending, 2.0, self.world.now)
        self.results.append(await pending)
        request.reply(486 if self.results[-1] else 503)


def world_of(tmp_path: Path) -> tuple[World, AwaitingPolicy]:
    policy = AwaitingPolicy()
    policy.world = World(tmp_path, policy=policy, transaction_capacity=2 * bounds.MAX_PENDING_POLICY_LOOKUPS)
    return policy.world, policy


def test_result_resumes_the_policy(tmp_path):
    world, policy = world_of(tmp_path)
    (trying,) = world.deliver(invite(1), PHONE)
    assert trying.message.status == 100
    (again,) = world.deliver(invite(1), PHONE)
    assert again.data == trying.data, "a retransmission starts no second lookup"
    assert world.worker.pending_policy_operations.count == 1
    policy.operations[0].finish("found")
    policy.operations[0].finish("too late to matter")
    (response,) = world.collect_sent_messages()
    assert response.message.status == 486
    assert policy.results == ["found"]
    assert world.worker.pending_policy_operations.count == 0
    assert {sent.message.status for sent in world.wait(10)} == {486}, "retransmitted, because there is no ACK"
    assert world.count("sipherd:pendings_late") == 0


def test_timeout_resumes_policy_with_timed_out_result(tmp_path):
    world, policy = world_of(tmp_path)
    world.deliver(invite(1), PHONE)
    (response,) = world.wait(2.0)
    assert response.message.status == 503
    assert policy.results == [TIMED_OUT]
    assert world.worker.pending_policy_operations.count == 0
    assert world.count("sipherd:pendings_late") == 1


def test_result_may_arrive_before_await(tmp_path):
    async def policy(request: sipherd.Request) -> None:
        pending = AsyncOperation()
        world.worker.pending_policy_operations.try_add_with_timeout(pending, 1.0, world.now)
        pending.finish(486)
        request.reply(await pending)

    world = World(tmp_path, policy=policy)
    (response,) = world.deliver(invite(1), PHONE)
    assert response.message.status == 486


@pytest.mark.compiled  # reaching the limit is slow in plain Python
def test_operations_over_limit_time_out_immediately(tmp_path):
    world, policy = world_of(tmp_path)
    for number in range(bounds.MAX_PENDING_POLICY_LOOKUPS):
        world.deliver(invite(number), PHONE)
    (response,) = world.deliver(invite(bounds.MAX_PENDING_POLICY_LOOKUPS), PHONE)
    assert response.message.status == 503
    assert policy.results == [TIMED_OUT]
    assert world.count("sipherd:pendings_refused") == 1


def test_awaiting_unstarted_pending_is_a_policy_error(tmp_path):
    async def nobody(request: sipherd.Request) -> None:
        await AsyncOperation()

    async def another(request: sipherd.Request) -> None:
        await RelayFuture()

    for directory, policy in (("a", nobody), ("b", another)):
        (tmp_path / directory).mkdir()
        world = World(tmp_path / directory, policy=policy)
        (response,) = world.deliver(invite(1), PHONE)
        assert response.message.status == 500
        assert world.count("sipherd:policy_errors") == 1


def test_two_policies_cannot_await_same_pending(tmp_path):
    """The first policy would never be resumed."""
    shared = AsyncOperation()

    async def policy(request: sipherd.Request) -> None:
        if not shared.is_operation_running:
            world.worker.pending_policy_operations.try_add_with_timeout(shared, 2.0, world.now)
        await shared
        request.reply(486)

    world = World(tmp_path, policy=policy)
    statuses = [world.deliver(invite(number), PHONE)[-1].message.status for number in (1, 2)]
    shared.finish(None)
    assert [*statuses, world.collect_sent_messages()[-1].message.status] == [100, 500, 486]


def test_timeouts_are_rounded_to_few_distinct_values():
    assert {rounded_timeout_s(n / 100) for n in range(1, 1001)} == {n / 10 for n in range(1, 101)}
    assert (rounded_timeout_s(-1.0), rounded_timeout_s(10.4), rounded_timeout_s(1e9)) == (
        0.1,
        10.0,
        bounds.MAX_POLICY_LOOKUP_SECONDS,
    )
    assert rounded_timeout_s(20.9) == 21.0


def test_internal_messages_reach_their_handler(tmp_path):
    world = World(tmp_path)
    received: list[bytes] = []
    world.worker.internal_message_handlers[7] = received.append
    world.worker.internal_message_handlers[9] = raising_policy(RuntimeError())
    for data in (b"\x09fails", b"\x07hello", b"\x08nobody knows", b""):
        world.core.receive_batch([(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, data)])
    assert (received, world.collect_sent_messages()) == ([b"hello"], [])
    assert [world.count(f"sipherd:internal_{kind}") for kind in ("messages", "errors")] == [4, 1]


# -- HTTP lookups: limited in number, completed once, and network errors never raise --


URL = "http://192.0.2.80/route?to=bob"
LONGEST = "https://x/".ljust(bounds.MAX_SIP_URI_BYTES, "y")


class HttpGetScenario:
    """A test node whose policy calls `http_get`, with the queries it has put into the ring."""

    def __init__(self, directory: Path, has_space: bool = True) -> None:
        self.results: list[HttpResult] = []
        self.queries: list[HttpLookupRequest] = []
        self.world = World(directory, policy=self.policy)
        worker = self.world.worker
        self.lookups = HttpLookupClient(
            3, 7 << 32, self.enqueue, worker.pending_policy_operations, worker.counters, worker.log
        )
        worker.features[HttpLookupClient] = self.lookups
        self.has_space = has_space

    def enqueue(self, data: bytes) -> bool:
        self.queries.append(HttpLookupRequest.decode(data))
        return self.has_space

    async def policy(self, request: sipherd.Request) -> None:
        self.results.append(await request.http_get(URL, timeout=0.5))
        request.reply(486)


def test_http_get_returns_matching_result_once(tmp_path):
    scenario = HttpGetScenario(tmp_path)
    scenario.world.deliver(invite(1), PHONE)
    (query,) = scenario.queries
    assert query == HttpLookupRequest((7 << 32) + 1, 3, 500, URL)
    scenario.lookups.on_result(encode_http_result(query.lookup_id + 1, 200, LOOKUP_OK, b"not ours"))
    assert scenario.results == []
    for body in (b'{"x": 1}', b"again"):
        scenario.lookups.on_result(encode_http_result(query.lookup_id, 200, LOOKUP_OK, body))
    (result,) = scenario.results
    assert (result.ok, result.json(), result.failure) == (True, {"x": 1}, "")
    assert [sent.line for sent in scenario.world.collect_sent_messages()] == ["486 Busy Here"]
    assert (scenario.lookups.lookups_by_id, scenario.world.worker.pending_policy_operations.count) == ({}, 0)
    scenario.world.wait(1)  # past the query's deadline
    assert scenario.world.count("sipherd:lookups") == 1
    assert scenario.world.count("sipherd:lookup_failures") == 0


class HttpPostScenario(HttpGetScenario):
    async def policy(self, request: sipherd.Request) -> None:
        await request.http_post(URL, "a,b", timeout=0.25, content_type="text/csv")


def test_http_post_passes_body_content_type_and_timeout(tmp_path):
    scenario = HttpPostScenario(tmp_path)
    scenario.world.deliver(invite(1), PHONE)
    assert scenario.queries == [HttpLookupRequest((7 << 32) + 1, 3, 250, URL, "text/csv", b"a,b")]


def test_timeout_is_rounded_to_milliseconds_and_never_zero(tmp_path):
    scenario = HttpGetScenario(tmp_path)
    for seconds in (1.001, 0.0001):
        scenario.lookups.start_lookup(URL, None, "", seconds, scenario.world.now)
    assert [query.timeout_ms for query in scenario.queries] == [1_001, 1]
    assert rounded_timeout_s(bounds.MAX_POLICY_LOOKUP_SECONDS + 1) == bounds.MAX_POLICY_LOOKUP_SECONDS


def test_timed_out_lookup_is_discarded(tmp_path):
    scenario = HttpGetScenario(tmp_path)
    scenario.world.deliver(invite(1), PHONE)
    scenario.world.wait(0.4)
    assert scenario.results == []
    scenario.world.wait(0.2)
    assert scenario.results == [HttpResult(failure="no answer in time")]
    assert scenario.lookups.lookups_by_id == {}
    assert scenario.world.count("sipherd:lookup_failures") == 1
    logged = {"server": "192.0.2.80", "reason": "no answer in time"}
    assert ("warning", "HTTP lookup failed", logged) in scenario.world.log.events
    scenario.lookups.on_result(encode_http_result(scenario.queries[0].lookup_id, 200, LOOKUP_OK))


@pytest.mark.parametrize("what_is_full", ["the ring", "the pending lookups"])
def test_lookup_fails_immediately_when_queue_is_full(tmp_path, what_is_full):
    scenario = HttpGetScenario(tmp_path, has_space=what_is_full != "the ring")
    pendings = scenario.world.worker.pending_policy_operations
    if scenario.has_space:
        fill_pending_slots(pendings)
    before = pendings.count
    scenario.world.deliver(invite(1), PHONE)
    assert scenario.results == [HttpResult(failure="too many lookups are pending")]
    assert (scenario.lookups.lookups_by_id, pendings.count) == ({}, before)
    assert scenario.world.count("sipherd:pendings_refused") == scenario.has_space
    logged = {"server": "192.0.2.80", "reason": "too many lookups are pending"}
    assert ("warning", "HTTP lookup failed", logged) in scenario.world.log.events
    assert scenario.world.count("sipherd:lookup_failures") == 1


@pytest.mark.parametrize(("status", "ok"), [(199, False), (299, True), (300, False)])
def test_only_2xx_http_status_is_ok(status, ok):
    assert HttpResult(status).ok is ok


def test_lookup_failure_has_a_description(tmp_path):
    scenario = HttpGetScenario(tmp_path)
    scenario.world.deliver(invite(1), PHONE)
    scenario.lookups.on_result(encode_http_result(scenario.queries[0].lookup_id, 0, LOOKUP_RESPONSE_TOO_LARGE))
    (result,) = scenario.results
    assert (result.ok, result.failure) == (False, FAILURE_TEXT_BY_CODE[LOOKUP_RESPONSE_TOO_LARGE])
    assert result.json("nothing") == "nothing"


def test_http_query_encoding_round_trip():
    for query in (
        HttpLookupRequest(1, 2, 3, URL),
        HttpLookupRequest(2**64 - 1, 63, 2**32 - 1, URL, "text/plain", b""),
        HttpLookupRequest(1, 2, 3, URL, "application/json", b"\0\xff" * 100),
    ):
        assert HttpLookupRequest.decode(query.encode()) == query


@pytest.mark.parametrize(
    ("url", "body", "kind"),
    [
        ("ftp://x/", None, ""),
        ("http://x/ y", None, ""),
        ("http://x/\r\nHost: y", None, ""),
        (LONGEST + "y", None, ""),
        ("http://x/", b"x" * (bounds.MAX_HTTP_REQUEST_BODY_BYTES + 1), "text/plain"),
        ("http://x/", b"", "text/plain\r\nX: y"),
        ("http://x/", b"", "x" * 129),
        ("http://ü/", None, ""),
    ],
)
def test_invalid_http_query_raises_value_error(url, body, kind):
    validate_http_request(LONGEST, b"x" * bounds.MAX_HTTP_REQUEST_BODY_BYTES, "x" * 128)
    with pytest.raises(ValueError, match=r"not an http|must not exceed|at most|content type"):
        validate_http_request(url, body, kind)


# -- SQL queries from a policy: allowed statements, encoding and results --


TABLE = """
    CREATE TABLE routes (prefix TEXT, gateway TEXT, cost INTEGER);
    INSERT INTO routes VALUES ('49', '192.0.2.50', 3), ('4930', '192.0.2.51', 5), ('1', NULL, 0);
"""
SCRIPT = """
    import sipherd

    @sipherd.on_every_request(default_checks=False)
    async def route(request):
        answer = await request.sql_query(
            "SELECT gateway, cost FROM routes WHERE :number LIKE prefix || :any"
            " ORDER BY length(prefix) DESC",
            number=request.uri.user, any="%",
        )
        gateway, cost = answer.first.get("gateway"), answer.first.get("cost")
        request.reply(200, f"{answer.failure or 'ok'} {len(answer.rows)} {gateway} {cost}")
"""


@pytest.fixture
def kit(tmp_path: Path) -> Callable[[str], PolicyKit]:
    def make_kit(script: str) -> PolicyKit:
        path = tmp_path / "routing.py"
        path.write_text(textwrap.dedent(script))
        make_kit = PolicyKit(path)
        make_kit.database.script(TABLE)
        return make_kit

    return make_kit


def test_sql_query_returns_rows(kit):
    harness = kit(SCRIPT)
    for number, line in (
        ("4930123", "200 ok 2 192.0.2.51 5"),
        ("123", "200 ok 1 None 0"),
        ("7", "200 ok 0 None None"),
        ("%27%20OR%201", "200 ok 0 None None"),
    ):
        sent = harness.request("OPTIONS", f"sip:{number}@example.com")
        assert [datagram.line for datagram in sent] == [line]
    assert harness.count("sipherd:sql_queries") == 4
    harness.database.away = True
    (sent_back,) = harness.request("OPTIONS", "sip:49@example.com")
    assert sent_back.line == "200 no database can be asked 0 None None"
    assert harness.count("sipherd:sql_query_failures") == 1


def test_policy_timeout_is_passed_to_database(kit):
    harness = kit(
        """
        import sipherd

        @sipherd.on_every_request(default_checks=False)
        async def route(request):
            await request.sql_query("SELECT 1", timeout=2.5)
            done = await request.sql_execute("DELETE FROM routes", timeout=1.5)
            request.reply(299, f"{done.count} {done.failure}")
        """
    )
    timeouts: list[float] = []

    def ask(*query: Any) -> None:
        timeouts.append(query[3])
        harness.database.ask(*query)

    harness.world.worker.features[PolicySqlClient] = PolicySqlClient(
        ask, harness.world.worker.counters, harness.world.worker.log
    )
    for harness.database.away, line in ((False, "299 3 "), (True, "299 0 no database can be asked")):
        assert harness.request("OPTIONS", "sip:1@example.com")[-1].line == line
    assert timeouts == [2.5, 1.5] * 2
    names = ("sql_queries", "sql_query_failures")
    assert [harness.count(f"sipherd:{name}") for name in names] == [4, 2]


@pytest.mark.parametrize(
    "call",
    [
        "request.sql_query('DELETE FROM routes')",
        "request.sql_query('SELECT * FROM nothing', timeout=9)",
        "request.sql_query('SELECT :a', b=1)",
        "request.sql_query('SELECT :a', a=[1])",
    ],
)
def test_invalid_sql_call_is_a_policy_error(kit, call):
    harness = kit(f"{EVERY_REQUEST}    await {call}\n")
    (sent,) = harness.request("OPTIONS", "sip:1@example.com")
    assert sent.line.startswith("500 ")
    assert harness.count("sipherd:policy_errors") == 1


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("UPDATE routes SET cost = 0", "must begin with SELECT"),
        ("SELECTED", "must begin with SELECT"),
        ("", "must begin with SELECT"),
        ("SELECT '49'", "not contain ':"),
        ('SELECT "49"', 'not contain ":'),
        ("SELECT 1 \\G", r"not contain \\:"),
        ("SELECT 1; DROP TABLE routes", "not contain ;:"),
        ("SELECT 1 -- all of it", "not contain --:"),
        ("SELECT 1 # all of it", "not contain #:"),
        ("SELECT /*!50000 1 */ 2", r"not contain /\*:"),
        ("SELECT prefix INTO OUTFILE :f FROM routes", "not contain INTO:"),
        ("SELECT 1 FROM routes for  update", "not contain for  update:"),
        ("SELECT :a, :b", "do not match: a, b"),
        ("SELECT 1".ljust(MAX_SQL_STATEMENT_BYTES + 1), "characters"),
    ],
)
def test_invalid_query_statement_is_rejected(statement, reason):
    with pytest.raises(ValueError, match=reason):
        encode_sql_query(statement, {}, 1.0)


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("SELECT 1", "must begin with INSERT"),
        ("DROP TABLE routes", "must begin with INSERT"),
        ("UPDATE routes SET gateway = 'x'", "not contain ':"),
        ('UPDATE routes SET gateway = "x"', 'not contain ":'),
        ("UPDATE routes SET cost = 1 \\G", r"not contain \\:"),
        ("DELETE FROM routes; DROP TABLE routes", "not contain ;:"),
        ("DELETE FROM routes -- WHERE cost = 1", "not contain --:"),
        ("DELETE FROM routes # WHERE cost = 1", "not contain #:"),
        ("DELETE FROM routes /* WHERE */", r"not contain /\*:"),
        ("INSERT INTO routes SELECT 1 INTO DUMPFILE :f", "not contain DUMPFILE:"),
        ("INSERT INTO routes SELECT 1 INTO outfile :f", "not contain outfile:"),
    ],
)
def test_invalid_write_statement_is_rejected(statement, reason):
    with pytest.raises(ValueError, match=reason):
        encode_sql_write(statement, {}, 1.0)


@pytest.mark.parametrize("verb", ["INSERT INTO", "replace into", " Update", "DELETE FROM"])
def test_insert_replace_update_and_delete_are_accepted(verb):
    statement = f"{verb} routes … :a"
    assert decode_sql_query(encode_sql_write(statement, {"a": 1}, 0.5)) == (0.5, statement, {"a": 1})


def test_write_that_fails_after_timeout_counts_as_one_failure(tmp_path):
    world = World(tmp_path)
    change = PendingSqlWrite(PolicySqlClient(print, world.worker.counters, world.worker.log))
    world.worker.pending_policy_operations.try_add_with_timeout(change, 1, world.now)
    world.wait(2)
    change.finish(StorageResult(QueryStatus.FAILED, []))
    assert change.outcome().failure == "no answer in time"
    assert world.log.events == [("warning", "SQL query failed", {"reason": "no answer in time"})]
    assert world.count("sipherd:sql_query_failures") == 1


def test_number_of_query_parameters_is_limited():
    for count in (MAX_SQL_PARAMS, MAX_SQL_PARAMS + 1):
        values = {f"a{n}": n for n in range(count)}
        statement = "SELECT " + ", ".join(f":{name}" for name in values)
        if count == MAX_SQL_PARAMS:
            encode_sql_query(statement, values, 1.0)
    with pytest.raises(ValueError, match=f"characters and {MAX_SQL_PARAMS} values"):
        encode_sql_query(statement, values, 1.0)


def test_oversized_value_or_invalid_timeout_is_rejected():
    statement = "SELECT :a".ljust(MAX_SQL_STATEMENT_BYTES)
    encode_sql_query(statement, {"a": b"x" * MAX_SQL_PARAM_BYTES}, SQL_TIMEOUT_SECONDS)
    with pytest.raises(ValueError, match="must not exceed"):
        encode_sql_query("SELECT :a", {"a": b"x" * (MAX_SQL_PARAM_BYTES + 1)}, 1.0)
    for seconds in (0, -1, SQL_TIMEOUT_SECONDS + 1, float("nan")):
        with pytest.raises(ValueError, match="timeout must be"):
            encode_sql_query("SELECT 1", {}, seconds)


@pytest.mark.parametrize("value", ["é", b"abc", b"\xff", 17, -1, 0.1234567, None, "", b""])
def test_query_parameter_round_trip(value):
    seconds, statement, values = decode_sql_query(encode_sql_query("with x SELECT :a", {"a": value}, 1.001))
    decoded = values["a"]
    assert (seconds, statement) == (1.001, "with x SELECT :a")
    assert decoded == (value.decode("utf-8", "replace") if isinstance(value, bytes) else value)
    assert type(decoded) is (str if isinstance(value, bytes) else type(value))


def test_surrogate_bool_and_unused_parameters():
    assert decode_sql_query(encode_sql_query("SELECT :a", {"a": "x\udcff"}, 1.0))[2] == {"a": "x?"}
    with pytest.raises(TypeError, match="not True"):
        encode_sql_query("SELECT :a", {"a": True}, 1.0)
    with pytest.raises(ValueError, match="do not match: b"):
        encode_sql_query("SELECT :a", {"a": 1, "b": 2}, 1.0)


def test_enum_member_is_encoded_as_its_value():
    for member in (HTTPStatus.GONE, Enum("Tariff", {"FLAT": "flat"}, type=str).FLAT):
        decoded = decode_sql_query(encode_sql_query("SELECT :a", {"a": member}, 1.0))[2]["a"]
        assert (decoded, type(decoded)) == (member.value, type(member.value))


@pytest.mark.parametrize("fields", [[], [b"1"], [None, b"x"], [b"1", None], [b"x", b"y"], [b"1", b"x", b"n"]])
def test_malformed_encoded_query_is_rejected(fields):
    with pytest.raises(ValueError, match=r"truncated query|invalid literal"):
        decode_sql_query(fields)


def test_storage_result_is_converted_to_sql_result():
    rows: list[FieldValues] = [[b"a", b"b"], [b"1", None], [b"2", b"x"]]
    result = to_sql_result(StorageResult(QueryStatus.ANSWERED, rows))
    assert result == SqlResult([{"a": b"1", "b": None}, {"a": b"2", "b": b"x"}])
    assert result.ok
    assert result.first == {"a": b"1", "b": None}
    empty = to_sql_result(StorageResult(QueryStatus.ANSWERED, []))
    assert (empty.ok, empty.first) == (True, {})
    for status in (
        QueryStatus.UNAVAILABLE,
        QueryStatus.FAILED,
        QueryStatus.RESULT_TOO_LARGE,
        QueryStatus.TOO_MANY_QUERIES,
    ):
        failed = to_sql_result(StorageResult(status, []))
        assert not failed.ok
        assert failed.first == {}
    assert to_sql_result(TIMED_OUT).failure == "no answer in time"


def test_too_many_rows_fail_the_query(kit):
    harness = kit(
        """
        import sipherd

        @sipherd.on_every_request(default_checks=False)
        async def route(request):
            answer = await request.sql_query("SELECT prefix FROM routes")
            request.reply(200, f"{len(answer.rows)} {answer.failure}")
        """
    )
    (sent,) = harness.request("OPTIONS", "sip:1@example.com")
    assert sent.line == "200 3 "
    rows = ",".join(f"('{n}', NULL, 0)" for n in range(MAX_SQL_ROWS))
    harness.database.script(f"INSERT INTO routes VALUES {rows}")
    (sent,) = harness.request("OPTIONS", "sip:1@example.com")
    assert sent.line == "200 0 the answer is too large"
