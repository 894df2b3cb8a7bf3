"""Tests for responses that wait for a database write: order, queue limit and timeout."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from proxy.constants import reason_phrase
from proxy.features.sql_location.delayed_responses import DelayedRegisterResponses
from proxy.limits.counters import DATABASE_WAIT_QUEUE_OVERFLOWS, DATABASE_WAIT_TIMEOUTS, RESPONSES_DELAYED_FOR_DATABASE
from proxy.registrar.binding import Binding, encode_bindings
from proxy.shm.shared_byte_string import SharedByteString
from proxy.storage.rejected_writes import (
    MAX_REJECTED_WRITES,
    RejectedWriteLog,
    RejectedWritesCache,
    hash_aor_and_version,
)
from proxy.versions.hlc import HybridClock

READER = 0
RETRY = b"Retry-After: 30\r\n"
AOR = b"alice@example.com"


@dataclass
class Ring:
    """A fake change ring: the position persisted to the database, and the head position."""

    durable: int = 0
    head_position: int = 0

    def position_processed_by_reader(self, reader: int) -> int:
        assert reader == READER
        return self.durable


@dataclass
class Request:
    """A fake request that records the responses sent to it."""

    is_response_deferred: bool = False
    responses: list[tuple[int, bytes]] = field(default_factory=list)
    message: Any = field(default_factory=lambda: SimpleNamespace(call_id=b"call"))

    def send_response(self, status: int, reason: bytes, headers: bytes, body: bytes) -> None:
        assert (reason, body) == (reason_phrase(status), b"")
        self.responses.append((status, headers))


@dataclass
class Table:
    ring_position_of_last_write: int = 0
    record: bytes | None = None

    def read_with_cas_token(self, key: bytes) -> tuple[bytes | None, int]:
        assert key == AOR
        return self.record, 0


class Counters(dict[int, int]):
    def add(self, column: int, amount: int) -> None:
        self[column] = self.get(column, 0) + amount


def delayed_responses(ring: Ring, limit: int = 100) -> tuple[DelayedRegisterResponses, Counters]:
    counters, refusals = Counters(), RejectedWritesCache(SharedByteString.create())
    queue = DelayedRegisterResponses(ring, READER, 3.0, limit, RETRY, counters, HybridClock(), refusals)  # type: ignore[arg-type]
    return queue, counters


@dataclass
class Saved:
    """The result of saving a REGISTER."""

    is_record_changed: bool
    status: int = 200
    reason: bytes = b"OK"
    headers: bytes = b"Contact: x\r\n"
    aor: bytes = AOR


def hold(
    queue: DelayedRegisterResponses, position: int, now: float = 0.0, changed: bool = True
) -> tuple[bool, Request]:
    request = Request()
    return queue.queue_until_bindings_stored(request, Saved(changed), Table(position), now), request  # type: ignore[arg-type]


def test_already_persisted_change_is_not_delayed():
    queue, counters = delayed_responses(Ring(durable=10))
    is_delayed, request = hold(queue, 10)
    assert not is_delayed
    assert not request.responses
    assert counters == {}


def test_responses_are_released_in_order_as_writes_persist():
    ring = Ring()
    queue, counters = delayed_responses(ring)
    requests = [hold(queue, position)[1] for position in (1, 2, 3)]
    assert all(request.is_response_deferred for request in requests)
    ring.durable = 2
    queue.send_responses_for_stored_bindings()
    assert [request.responses for request in requests] == [[(200, b"Contact: x\r\n")], [(200, b"Contact: x\r\n")], []]
    ring.durable = 3
    queue.send_responses_for_stored_bindings()
    assert requests[2].responses == [(200, b"Contact: x\r\n")]
    assert counters == {RESPONSES_DELAYED_FOR_DATABASE: 3}


def test_retransmission_waits_for_original_write():
    queue, _ = delayed_responses(Ring(durable=4, head_position=5))
    is_delayed, _ = hold(queue, 4, changed=False)
    assert is_delayed


def test_requests_over_queue_limit_get_503_immediately():
    queue, counters = delayed_responses(Ring(), limit=2)
    requests = [hold(queue, 1)[1] for _ in range(3)]
    assert [request.responses for request in requests] == [[], [], [(503, RETRY)]]
    assert counters == {RESPONSES_DELAYED_FOR_DATABASE: 2, DATABASE_WAIT_QUEUE_OVERFLOWS: 1}


def test_request_waiting_too_long_gets_503():
    ring = Ring()
    queue, counters = delayed_responses(ring)
    requests = [hold(queue, position, now)[1] for position, now in ((1, 0.0), (2, 1.0), (3, 2.0))]
    queue.reject_timed_out_registers(2.9)
    assert not any(request.responses for request in requests)
    ring.durable = 1  # no notification yet, but the first request must still succeed
    queue.reject_timed_out_registers(4.0)
    assert [request.responses for request in requests] == [[(200, b"Contact: x\r\n")], [(503, RETRY)], []]
    assert counters == {RESPONSES_DELAYED_FOR_DATABASE: 3, DATABASE_WAIT_TIMEOUTS: 1}
    queue.reject_timed_out_registers(5.0)
    assert requests[2].responses == [(503, RETRY)]
    for position in (4, 5):
        hold(queue, position, 5.0)
    queue.reject_timed_out_registers(9.0)
    assert counters[DATABASE_WAIT_TIMEOUTS] == 4


def test_only_request_with_rejected_row_gets_500():
    ring = Ring()
    queue, counters = delayed_responses(ring)
    requests = []
    for position in (1, 2, 3):
        version = queue.version_clock.next_version(position << 16)  # a minute later each
        requests.append(hold(queue, position)[1])
        if position == 2:
            RejectedWriteLog(queue.rejected_writes.shared_rejection_list).publish_rejected_writes(
                [1, hash_aor_and_version(AOR, version)], 3
            )
    # The replacement storage process rejects another user's change with the same version.
    RejectedWriteLog(queue.rejected_writes.shared_rejection_list).publish_rejected_writes(
        [hash_aor_and_version(b"bob@example.com", version)], 3
    )
    ring.durable = 3
    queue.send_responses_for_stored_bindings()
    assert [request.responses for request in requests] == [
        [(200, b"Contact: x\r\n")],
        [(500, b"")],
        [(200, b"Contact: x\r\n")],
    ]
    assert counters == {RESPONSES_DELAYED_FOR_DATABASE: 3}


def test_rejection_published_during_release_gets_500():
    """Storage publishes rejections first and its position second."""
    ring = Ring()
    queue, _ = delayed_responses(ring)
    log, version = (RejectedWriteLog(queue.rejected_writes.shared_rejection_list), queue.version_clock.next_version(1))
    request = hold(queue, 1)[1]
    ring.position_processed_by_reader = lambda _: (
        log.publish_rejected_writes({hash_aor_and_version(AOR, version)}, 1) or 1
    )
    queue.send_responses_for_stored_bindings()
    assert request.responses == [(500, b"")]


def test_row_rejected_before_response_is_queued_gets_500():
    """The database may be faster than the worker, and a phone may retransmit."""
    queue, _ = delayed_responses(Ring(durable=9, head_position=9))
    binding = Binding(b"sip:alice@192.0.2.7", b"call")
    binding.replication_version = queue.version_clock.next_version(1)
    RejectedWriteLog(queue.rejected_writes.shared_rejection_list).publish_rejected_writes(
        {hash_aor_and_version(AOR, binding.replication_version)}, 9
    )
    others = [Binding(b"sip:alice@192.0.2.%d" % number, b"call") for number in (5, 6)]
    table = Table(9, encode_bindings([*others, binding]))
    for changed in (True, False):
        request = Request()
        assert queue.queue_until_bindings_stored(request, Saved(changed), table, 0.0)  # type: ignore[arg-type]
        assert request.responses == [(500, b"")]
    other = Request(message=SimpleNamespace(call_id=b"another phone"))
    for each in (table, Table(9, b"no record"), Table(9)):
        assert not queue.queue_until_bindings_stored(other, Saved(False), each, 0.0)  # type: ignore[arg-type]


def test_rejection_log_overflow_yields_503_for_all_affected():
    ring = Ring()
    queue, _ = delayed_responses(ring)
    log = RejectedWriteLog(queue.rejected_writes.shared_rejection_list)
    early, late = (hold(queue, position)[1] for position in (5, 6))
    log.publish_rejected_writes(range(MAX_REJECTED_WRITES + 1), 5)
    again = RejectedWriteLog(queue.rejected_writes.shared_rejection_list)  # opened by a replacement process
    queue.send_responses_for_stored_bindings()
    again.publish_rejected_writes(range(10_000, 10_000 + MAX_REJECTED_WRITES), 6)  # this many are tracked individually
    ring.durable = 6
    queue.send_responses_for_stored_bindings()
    assert [early.responses, late.responses] == [[(503, RETRY)], [(200, b"Contact: x\r\n")]]
    assert len(queue.rejected_writes.rejected_change_hashes) == MAX_REJECTED_WRITES
