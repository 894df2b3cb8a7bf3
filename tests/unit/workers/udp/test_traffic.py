"""Tests for counting messages by their first bytes, and times by histogram bucket."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import counters as counter_ids
from proxy.limits import measures
from proxy.registrar.binding import LocationErrorCounts
from proxy.shm.process_table import Counters, ProcessTable
from proxy.sip.address import Address, parse_address
from proxy.transaction.layer import TransactionLayer, TransactionUser
from proxy.transaction.states import TransactionCounterId
from proxy.transaction.timers import TimerConfig
from tests.support.calls.call_messages import invite
from workers.udp.counter_publisher import PUBLISHED_COUNTERS, TRANSACTION_COUNTERS, WorkerCounterPublisher
from workers.udp.datagrams import DatagramSocket
from workers.udp.resolver import DnsResolver
from workers.udp.traffic import TrafficStats, counter_index_of_sip_method, histogram_bucket, status_code_of

PEER = parse_address(b"192.0.2.1", 5060)


@pytest.fixture
def counters() -> Counters:
    return ProcessTable.create(None, 1, measures.SHM_COLUMNS_FOR_ALL_METRICS).counters(0)


@pytest.mark.parametrize("method", measures.COUNTED_SIP_METHODS[:-1])
def test_every_method_is_known(method):
    index = counter_index_of_sip_method(method.encode() + b" sip:a@b SIP/2.0\r\n")
    assert measures.COUNTED_SIP_METHODS[index] == method


@pytest.mark.parametrize("data", [b"", b"R", b"REGISTERS sip:", b"INVITEsip:", b"invite sip:a", b"\x00\xff", b"Z z z"])
def test_anything_else_is_other(data):
    assert measures.COUNTED_SIP_METHODS[counter_index_of_sip_method(data)] == "other"


def test_a_method_that_differs_in_one_of_its_first_letters_is_other():
    for data in (b"XYE sip:a@b SIP", b"BXE sip:a@b SIP", b"BYX sip:a@b SIP", b"BYEX sip:a@b SIP"):
        assert measures.COUNTED_SIP_METHODS[counter_index_of_sip_method(data)] == "other"


def test_status_code_is_read_from_status_line():
    assert status_code_of(b"SIP/2.0 200 OK\r\n") == 200
    assert status_code_of(b"SIP/2.0 699 X\r\n") == 699
    for data in (b"SIP/2.0 200", b"SIP/2.0 700 X", b"SIP/2.0 099 X", b"SUBSCRIBE sip:aaa", b""):
        assert status_code_of(data) == 0
    assert (
        status_code_of(b"SIP-2.0 200 OK") == status_code_of(b"SIP/2.0x200 OK") == status_code_of(b"SIX/2.0 200 OK") == 0
    )
    assert status_code_of(b"SIP/2.0 \xff\x00\xff    ") == 0


def test_times_map_to_histogram_buckets():
    assert histogram_bucket(0) == histogram_bucket(100) == 0
    assert histogram_bucket(101) == 1
    assert histogram_bucket(1_000_000) == measures.HISTOGRAM_BUCKET_COUNT - 2
    assert histogram_bucket(10**12) == measures.HISTOGRAM_BUCKET_COUNT - 1


def test_batch_is_counted_and_its_latency_recorded(counters):
    traffic = TrafficStats(counters)
    register, ringing = b"REGISTER sip:b SIP/2.0\r\n", b"SIP/2.0 180 Ringing\r\n"
    batch = [(0, b"", 0, register), (0, b"", 0, register), (1, b"", 0, ringing)]
    traffic.count_received(batch)
    traffic.count_received([(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, b"\x01INVITE")])
    traffic.count_sent([(b"SIP/2.0 200 OK\r\n", PEER, 0, None), (b"BYE sip:a SIP", PEER, 0, None)])
    traffic.record_latency(2_000_000, 400_000)
    traffic.record_latency(5_000_000, 5_000_000)  # no messages, so nothing is recorded
    method = measures.COUNTED_SIP_METHODS.index
    assert counters.get(measures.BASE_COLUMN_OF_REQUESTS_RECEIVED + method("REGISTER")) == 2
    assert counters.get(measures.BASE_COLUMN_OF_RESPONSES_RECEIVED + 80) == 1
    assert counters.get(measures.BASE_COLUMN_OF_RESPONSES_SENT + 100) == 1
    assert counters.get(measures.BASE_COLUMN_OF_REQUESTS_SENT + method("BYE")) == 1
    register_at = (
        measures.BASE_COLUMN_OF_PROCESSING_TIMES
        + measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM.index("REGISTER") * measures.SHM_COLUMNS_PER_HISTOGRAM
    )
    response_at = (
        measures.BASE_COLUMN_OF_PROCESSING_TIMES
        + measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM.index("response") * measures.SHM_COLUMNS_PER_HISTOGRAM
    )
    assert counters.get(register_at + histogram_bucket(2_400)) == 2
    assert counters.get(register_at + measures.HISTOGRAM_BUCKET_COUNT) == 4_800
    assert counters.get(response_at + histogram_bucket(2_400)) == 1
    assert counters.get(measures.BASE_COLUMN_OF_QUEUE_TIMES + histogram_bucket(2_000)) == 3
    assert counters.get(measures.BASE_COLUMN_OF_QUEUE_TIMES + measures.HISTOGRAM_BUCKET_COUNT) == 6_000


def test_last_histogram_ends_at_its_last_column(counters):
    traffic = TrafficStats(counters)
    traffic.count_received([(0, b"", 0, b"SIP/2.0 699 No\r\n"), (0, b"", 0, b"SIP/2.0 200 ")])
    traffic.record_latency(10**13, 0)
    assert counters.get(measures.SHM_COLUMN_AFTER_HISTOGRAMS - 1) == 2 * 10**10


# -- Counts of a worker's components are added to its counters


SOMEWHERE = Address.parse(b"192.0.2.2", 5060)


def test_every_component_count_has_a_counter_of_its_own():
    assert len(set(PUBLISHED_COUNTERS)) == len(PUBLISHED_COUNTERS)
    assert {column for column, _ in TRANSACTION_COUNTERS} == set(range(2, 1 + max(TransactionCounterId)))


def test_differences_are_added_and_gauges_set(context):
    slots = context.tables.process_table
    layer, faults = TransactionLayer(TimerConfig(), 100), LocationErrorCounts()
    resolver = DnsResolver(hosts_file="/dev/null")
    tallies = WorkerCounterPublisher(slots.counters(3), layer, resolver, faults, [])
    layer.send_request(b"z9hG4bKx", "MESSAGE", b"MESSAGE", SOMEWHERE, 0, TransactionUser(), 0.0)
    layer.create_server_transaction(invite(), SOMEWHERE, 0, TransactionUser())
    layer.timers.fire_due(0.5)
    faults.table_full_errors = 3
    tallies.copy_counters_to_shared_memory()
    (faults.table_full_errors, faults.lock_timeouts, faults.corrupt_records, faults.commit_conflicts) = (5, 6, 7, 8)
    resolver.query_count, resolver.slow_query_count, resolver.failure_count = 13, 11, 12
    tallies.copy_counters_to_shared_memory()
    tallies.copy_counters_to_shared_memory()
    columns = counter_ids.SHM_COLUMN_BY_COUNTER_NAME
    counts = {name: n for name, column in columns.items() if (n := slots.counter_total(column))}
    assert counts == {
        "tm:inuse_transactions": 2,
        "tm:retransmission_req_T1_1": 1,
        "sipherd:dns_queries": 13,
        "dns:dns_slow_queries": 11,
        "sipherd:dns_failures": 12,
        "sipherd:table_full": 5,
        "sipherd:lock_timeouts": 6,
        "sipherd:corrupt_records": 7,
        "sipherd:commit_conflicts": 8,
    }


def test_drop_count_handles_kernel_counter_wraparound(counters):
    """The kernel's counter has 32 bits per socket, and sockets outlive workers."""
    counted, counts = [2**32 - 5, 30], []
    sockets: Any = [SimpleNamespace(kernel_drop_count=lambda n=n: counted[n]) for n in (0, 1)]
    layer, resolver = TransactionLayer(TimerConfig(), 100), DnsResolver(hosts_file="/dev/null")
    tallies = WorkerCounterPublisher(counters, layer, resolver, LocationErrorCounts(), sockets)
    tallies.start_counting_kernel_drops(None)
    for counted[:] in ((2**32 - 1, 40), (6, 40), (2**30, 50)):
        tallies.copy_counters_to_shared_memory()
        counts.append(counters.get(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL))
    assert counts == [14, 21, 2**30 + 25]


def test_receive_drops_are_read_from_socket(context):
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
    ):
        receiver.bind(("127.0.0.1", 0))
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        layer = TransactionLayer(TimerConfig(), 100)
        tallies = WorkerCounterPublisher(
            context.tables.process_table.counters(3),
            layer,
            DnsResolver(hosts_file="/dev/null"),
            LocationErrorCounts(),
            [DatagramSocket(receiver.fileno(), 0)],
        )
        slots, row = context.tables.process_table, context.tables.process_table.counters(3)
        row.set(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL, 7)  # from the sockets of a previous worker in this row
        assert tallies.start_counting_kernel_drops(None) == -7
        for _ in range(50):
            sender.sendto(b"x" * 1_000, receiver.getsockname())
        tallies.copy_counters_to_shared_memory()
        tallies.copy_counters_to_shared_memory()
        dropped = slots.counter_total(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL) - 7
        assert 0 < dropped < 50
        row.set(counter_ids.SHED_BY_KERNEL_FILTER, 2)  # dropped on purpose by the overload filter
        tallies.stop_counting_kernel_drops()
        assert slots.counter_total(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL) - 7 == dropped - 2
        row.set(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL, 0)
        tallies.copy_counters_to_shared_memory()
        assert slots.counter_total(counter_ids.DATAGRAMS_DROPPED_BY_KERNEL) == 0, "another worker counts these drops"
        assert tallies.start_counting_kernel_drops(None) == dropped - 2
