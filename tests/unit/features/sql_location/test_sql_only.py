"""Tests for sql-only mode: a worker's queries to the storage process, and its SIP responses."""

from __future__ import annotations

from pathlib import Path

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import reason_phrase
from proxy.core.async_operations import TIMED_OUT, AsyncOperation
from proxy.features.sql_location.sql_only import SqlOnlyLocationClient
from proxy.registrar.binding import Binding, encode_bindings
from proxy.storage.queries import FieldValues, QueryKind, QueryStatus
from tests.support.calls.policies import no_response
from tests.support.calls.world import Policy, Sent, World, address
from workers.runtime.storage_client import StorageResult

ALICE, BOB = address("192.0.2.1:5060"), address("192.0.2.2:5060")
UNAVAILABLE = StorageResult(QueryStatus.UNAVAILABLE, [])
TRUNCATED = StorageResult(QueryStatus.FAILED, [[b"200", b"OK", b""]])


class Node(World):
    """A node in sql-only mode, which keeps no registrations locally."""

    def __init__(self, directory: Path, policy: Policy | None = None, capacity: int = 100) -> None:
        listeners = ("192.0.2.100:5060", "192.0.2.100:5070")
        super().__init__(directory, policy, transaction_capacity=capacity, listeners=listeners)
        self.queries: list[tuple[int, FieldValues, AsyncOperation]] = []
        self.worker.features[SqlOnlyLocationClient] = SqlOnlyLocationClient(
            self.worker, self.query, b"Retry-After: 7\r\n"
        )
        self.alice = ScriptedPhone("alice", ALICE)

    def query(self, kind: int, fields: FieldValues, pending: AsyncOperation) -> None:
        self.queries.append((kind, fields, pending))

    def complete_query(self, result: object) -> list[Sent]:
        """Complete the last storage query with `result` and return the messages sent."""
        self.queries[-1][2].finish(result)
        return self.collect_sent_messages()

    def call(self, uri: str, method: str = "INVITE") -> list[str]:
        """Send a request from alice and return the messages sent immediately."""
        return [str(datagram) for datagram in self.deliver(self.alice.request(method, uri), ALICE)]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.mark.parametrize("source", [ALICE, address("[2001:db8::1]:5060")], ids=["IPv4", "IPv6"])
def test_register_is_handled_by_storage_process(node, source):
    register = node.alice.register().replace(b"REGISTER sip:", b"REGISTER sip:alice@")
    assert node.deliver(register, source, 1) == node.deliver(register, source, 1) == []
    ((kind, fields, _),) = node.queries
    assert (kind, fields) == (QueryKind.REGISTER, [register, source.sockaddr, b"192.0.2.100:5070"])
    contact = b"Contact: <sip:alice@192.0.2.1:5060>;expires=60\r\n"
    (response,) = node.complete_query(StorageResult(QueryStatus.ANSWERED, [[b"202", b"Fine", contact]]))
    assert (response.line, response.to) == ("202 Fine", source)
    assert response.header("Contact") == "<sip:alice@192.0.2.1:5060>;expires=60"


@pytest.mark.parametrize("result", [UNAVAILABLE, TIMED_OUT, StorageResult(QueryStatus.ANSWERED, []), TRUNCATED])
def test_register_gets_503_without_database(node, result):
    node.deliver(node.alice.register(), ALICE)
    (response,) = node.complete_query(result)
    assert (response.message.status, response.header("Retry-After")) == (503, "7")
    assert response.message.reason == reason_phrase(503)
    assert node.count("storage:parked_late") == 1


def test_full_worker_sends_no_storage_query(tmp_path):
    seen = []

    async def policy(request: sipherd.Request) -> None:
        seen.append(request.method)
        request.save()

    node = Node(tmp_path, policy, capacity=1)
    for request in (node.alice.register(), node.alice.request("INVITE", "sip:bob@example.com")):
        assert [datagram.message.status for datagram in node.deliver(request, ALICE)] == [503]
    assert (node.queries, seen) == ([], ["REGISTER"])


def test_callee_is_looked_up_for_every_call(node):
    assert node.call("sip:%62ob@192.0.2.100") == ["192.0.2.1:5060 100 Trying"]
    kind, fields, _ = node.queries[-1]
    assert (kind, fields) == (QueryKind.LOOK_UP_BINDINGS, [b"bob@example.com"])
    binding = Binding(b"sip:bob@192.0.2.2:5060")
    binding.expires_at = node.worker.wall + 3_600
    (invite,) = node.complete_query(StorageResult(QueryStatus.ANSWERED, [[encode_bindings([binding])]]))
    assert str(invite) == "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"
    node.call("sip:bob@example.com")
    assert len(node.queries) == 2
    (response,) = node.complete_query(StorageResult(QueryStatus.ANSWERED, []))
    assert response.message.status == 404, "the binding was removed meanwhile"
    node.call("sip:bob@example.com")
    (response,) = node.complete_query(StorageResult(QueryStatus.ANSWERED, [[b"no record"]]))
    assert (response.message.status, node.location.count) == (404, 0)


def test_call_cancelled_during_lookup_is_not_forwarded(node):
    invite = node.alice.request("INVITE", "sip:bob@example.com")
    node.deliver(invite, ALICE)
    sent = node.deliver(invite.replace(b"INVITE", b"CANCEL"), ALICE)
    binding = Binding(b"sip:bob@192.0.2.2:5060")
    binding.expires_at = node.worker.wall + 3_600
    sent += node.complete_query(StorageResult(QueryStatus.ANSWERED, [[encode_bindings([binding])]]))
    assert [(datagram.to, datagram.line[:3]) for datagram in sent] == [(ALICE, "200"), (ALICE, "487")]
    assert node.log.events == []


def test_policy_without_response_yields_500_after_lookup(tmp_path):
    node = Node(tmp_path, no_response)
    node.call("sip:bob@example.com")
    (response,) = node.complete_query(StorageResult(QueryStatus.ANSWERED, []))
    assert response.message.status == 500


def test_in_dialog_request_causes_no_lookup(node):
    node.deliver(node.alice.request("BYE", "sip:bob@example.com", to="<sip:bob@x>;tag=1"), ALICE)
    assert node.queries == []


def test_lookup_result_expires_five_seconds_after_last_use(node):
    """A later caller's policy may await something before it reads the result."""
    binding = Binding(b"sip:bob@192.0.2.2:5060")
    binding.expires_at = node.worker.wall + 3_600
    for user in ("bob", "carol", "dave", "bob"):
        node.call(f"sip:{user}@example.com")
        node.complete_query(StorageResult(QueryStatus.ANSWERED, [[encode_bindings([binding])]]))
        node.wait(1)
    for since, users in ((5.9, "bob carol dave"), (7.1, "bob"), (7.9, "bob"), (8.0, "")):
        node.worker.features[SqlOnlyLocationClient].expire_fetched_records(node.start_time + since)
        cached_users = sorted(key.partition(b"@")[0].decode() for key, _ in node.location.scan(0, 999)[0])
        assert cached_users == users.split()


def test_full_location_table_is_counted_but_not_an_error(node):
    record = encode_bindings([Binding(b"sip:bob@192.0.2.2:5060")])
    for number in range(node.location.capacity + 1):
        node.worker.features[SqlOnlyLocationClient].cache_record(b"%d" % number, record)
    assert node.worker.registrar.error_counts.table_full_errors == 1


def test_malformed_request_uri_still_reaches_policy(tmp_path):
    async def policy(request: sipherd.Request) -> None:
        request.reply(404)

    node = Node(tmp_path, policy)
    assert node.call("sip:bob@eve@example.com", "MESSAGE") == ["192.0.2.1:5060 404 Not Found"]


@pytest.mark.parametrize("result", [UNAVAILABLE, TIMED_OUT])
def test_call_gets_503_without_database(node, result):
    node.call("sip:bob@example.com")
    (response,) = node.complete_query(result)
    assert (response.message.status, response.header("Retry-After")) == (503, "7")


@pytest.mark.parametrize(
    ("method", "uri", "sent"),
    [
        ("OPTIONS", "sip:example.com", "192.0.2.1:5060 200 OK"),
        ("MESSAGE", "sip:bob@192.0.2.2", "192.0.2.2:5060 MESSAGE sip:bob@192.0.2.2"),
        ("MESSAGE", "sip:bob@eve@example.com", "192.0.2.1:5060 400 A URI with two @"),
    ],
)
def test_request_not_for_local_user_causes_no_lookup(node, method, uri, sent):
    assert node.call(uri, method) == [sent]
    assert node.queries == []
