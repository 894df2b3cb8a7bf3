"""Cluster frames of every kind round-trip, or are rejected as a whole."""

from __future__ import annotations

from struct import pack_into
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.frames import (
    FRAME_HEADER_BYTES,
    ClusterFrame,
    decode_frame,
    decode_records,
    encode_frame,
    encode_records,
)
from proxy.cluster.messages import (
    CallAndRateCountsMessage,
    ClusterHeartbeat,
    HelloMessage,
    SnapshotRequest,
    decode_snapshot_request_id,
)
from proxy.cluster.quota_division import NodeChannelUsage
from proxy.cluster.quota_messages import GatewayQuotaReport, QuotaAssignment, QuotaAssignmentMessage, QuotaReportMessage
from proxy.errors import BadClusterFrame
from proxy.limits import bounds
from tests.support.cluster.sample_messages import HEARTBEAT, MESSAGES

RECORD_HEAD = 12  # bytes of a record before its key
FIELDS = (
    "kind",
    "cluster_id",
    "sender_node_id",
    "destination_node_id",
    "sender_start_epoch",
    "sequence",
    "body",
    "relay_hop_count",
)
RECORDS = st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=40), st.binary(max_size=200)), max_size=20)


def values(frame: ClusterFrame) -> list[object]:
    return [getattr(frame, name) for name in FIELDS]


def with_checksum(data: bytearray) -> bytes:
    """Return the frame with its header checksum recomputed."""
    pack_into("<I", data, 40, crc32(data[:40]))
    return bytes(data)


@given(
    kind=st.integers(0, 255),
    ids=st.tuples(st.integers(0, 65535), st.integers(1, 65535), st.integers(0, 65535)),
    epoch=st.integers(1, 2**64 - 1),
    sequence=st.integers(0, 2**64 - 1),
    body=st.binary(max_size=300),
)
def test_frame_round_trips(kind, ids, epoch, sequence, body):
    frame = ClusterFrame(kind, *ids, epoch, sequence, body, 1)
    assert values(decode_frame(encode_frame(frame))) == values(frame)
    assert encode_frame(frame, crc32(body)) == encode_frame(frame)


@given(offset=st.integers(0, FRAME_HEADER_BYTES + 49), change=st.integers(1, 255))
def test_single_corrupt_byte_is_detected(offset, change):
    data = bytearray(encode_frame(ClusterFrame(3, 1, 1, 2, 9, 17, b"x" * 50)))
    data[offset] ^= change
    with pytest.raises(BadClusterFrame):
        decode_frame(bytes(data))


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected(data):
    with pytest.raises(BadClusterFrame):
        decode_frame(data)


def test_frame_with_the_wrong_length_is_rejected():
    data = encode_frame(ClusterFrame(3, 1, 1, 2, 9, 17, b"body"))
    for wrong in (data[:-1], data + b"x", data[:FRAME_HEADER_BYTES], data[:10], b""):
        with pytest.raises(BadClusterFrame):
            decode_frame(wrong)


def test_oversized_frame_is_rejected():
    max_body_bytes = bounds.MAX_CLUSTER_FRAME_BYTES - FRAME_HEADER_BYTES
    assert (
        len(decode_frame(encode_frame(ClusterFrame(3, 1, 1, 2, 9, 17, bytes(max_body_bytes)))).body) == max_body_bytes
    )
    with pytest.raises(BadClusterFrame, match="invalid frame"):
        decode_frame(encode_frame(ClusterFrame(3, 1, 1, 2, 9, 17, bytes(max_body_bytes + 1))))


def test_a_longer_header_of_a_later_version_is_skipped():
    data = bytearray(encode_frame(ClusterFrame(3, 1, 1, 2, 9, 17, b"body")))
    data[2] = 2
    data[4] = FRAME_HEADER_BYTES + 8
    later = with_checksum(data)
    assert decode_frame(later[:FRAME_HEADER_BYTES] + b"12345678" + later[FRAME_HEADER_BYTES:]).body == b"body"


@pytest.mark.parametrize(("sender", "epoch"), [(0, 9), (1, 0)])
def test_frame_without_sender_or_epoch_is_rejected(sender, epoch):
    with pytest.raises(BadClusterFrame, match="has no sender"):
        decode_frame(encode_frame(ClusterFrame(3, 1, sender, 2, epoch, 17)))


@given(head=st.binary(max_size=16), records=RECORDS)
def test_records_round_trip(head, records):
    assert decode_records(encode_records(head, records), len(head)) == records


@given(records=RECORDS.filter(len), cut=st.integers(1, 300))
def test_truncated_records_are_rejected(records, cut):
    data = encode_records(b"", records)
    with pytest.raises(BadClusterFrame):
        decode_records(data[: max(0, len(data) - cut)], 0)


def test_extra_fields_after_a_record_are_skipped():
    data = bytearray(encode_records(b"", [(1, b"key", b"body")]))
    data[4] += 5  # the record's length
    more = bytes(data) + b"later"
    assert decode_records(more, 0) == [(1, b"key", b"body")]


@pytest.mark.parametrize(
    ("count", "key", "body"),
    [
        (bounds.MAX_RECORDS_PER_CLUSTER_FRAME + 1, 0, 0),
        (1, bounds.MAX_REPLICATED_KEY_BYTES + 1, 0),
        (1, 0, bounds.MAX_REPLICATED_RECORD_BYTES + 1),
        (0xFFFFFFFF, 0, 0),
    ],
)
def test_records_over_the_limits_are_rejected(count, key, body):
    data = bytearray(4 + RECORD_HEAD)
    pack_into("<IIBBHI", data, 0, count, RECORD_HEAD + key + body, 1, 0, key, body)
    with pytest.raises(BadClusterFrame, match=rf"record count: {count}|key size {key}, body size {body}"):
        decode_records(bytes(data) + bytes(key + body), 0)


def test_records_at_the_limits_are_accepted():
    many = [(1, b"", b"")] * bounds.MAX_RECORDS_PER_CLUSTER_FRAME
    large = [(1, bytes(bounds.MAX_REPLICATED_KEY_BYTES), bytes(bounds.MAX_REPLICATED_RECORD_BYTES))]
    for records in (many, large):
        assert decode_records(encode_records(b"", records), 0) == records


@pytest.mark.parametrize("length", [0, RECORD_HEAD - 1, 0xFFFFFFFF, RECORD_HEAD + 6])
def test_record_with_a_wrong_length_field_is_rejected(length):
    data = bytearray(encode_records(b"", [(1, b"key", b"body")]))
    pack_into("<I", data, 4, length)
    with pytest.raises(BadClusterFrame):
        decode_records(bytes(data), 0)


# -- Control messages round-trip, may have extra fields, and are rejected when truncated ----------


@pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)
def test_message_round_trips_and_ignores_extra_fields(message):
    body = message.encode()
    assert type(message).decode(body) == message
    assert type(message).decode(body + b"fields of a later version") == message


@pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)
def test_truncated_message_is_rejected(message):
    body = message.encode()
    for end in range(0, len(body), 1 + len(body) // 200):
        with pytest.raises(BadClusterFrame):
            type(message).decode(body[:end])


def test_sync_request_with_another_bucket_count_is_rejected():
    body = bytearray(MESSAGES[3].encode())
    body[8] ^= 1
    with pytest.raises(BadClusterFrame, match="buckets"):
        SnapshotRequest.decode(bytes(body))


def test_heartbeat_size_limits():
    neighbours = tuple((number, True) for number in range(1, bounds.MAX_CLUSTER_NODES + 1))
    tags = tuple((f"tag{number}", number, 0) for number in range(bounds.MAX_SHARING_TAGS))
    tags = (*tags[1:], ("é" * (bounds.MAX_SHARING_TAG_BYTES // 2), 1, 0))
    full = HEARTBEAT._replace(live_peers=neighbours, sharing_tags=tags)
    assert ClusterHeartbeat.decode(full.encode()) == full
    for wrong in (
        full._replace(live_peers=(*neighbours, (99, True))),
        full._replace(sharing_tags=(*tags, ("one more", 1, 0))),
        HEARTBEAT._replace(sharing_tags=(("", 1, 0),)),
        HEARTBEAT._replace(sharing_tags=(("x" * (bounds.MAX_SHARING_TAG_BYTES + 1), 1, 0),)),
    ):
        with pytest.raises(BadClusterFrame):
            ClusterHeartbeat.decode(wrong.encode())


def test_tag_name_with_invalid_utf8_is_rejected():
    body = HEARTBEAT.encode().replace(b"vip", b"v\xffp")
    with pytest.raises(BadClusterFrame, match="not UTF-8"):
        ClusterHeartbeat.decode(body)


def test_counts_frame_size_limit():
    largest = tuple((1, b"%d" % number, 1) for number in range(bounds.MAX_CLUSTER_COUNTERS_PER_FRAME))
    assert (
        CallAndRateCountsMessage.decode(CallAndRateCountsMessage(largest).encode()).profile_and_rate_counts == largest
    )
    with pytest.raises(BadClusterFrame):
        CallAndRateCountsMessage.decode(CallAndRateCountsMessage((*largest, (1, b"one more", 1))).encode())


def test_channel_quota_frame_size_limits():
    one = GatewayQuotaReport(b"north", 4, 30, NodeChannelUsage(15, 14, 2), 1)
    largest = QuotaReportMessage(1, 2, 3, 2, (one,) * bounds.MAX_CLUSTER_COUNTERS_PER_FRAME)
    assignments = QuotaAssignmentMessage(3, (QuotaAssignment(b"north", 5, 16),) * bounds.MAX_CLUSTER_COUNTERS_PER_FRAME)
    assert QuotaReportMessage.decode(largest.encode()) == largest
    assert QuotaAssignmentMessage.decode(assignments.encode()) == assignments
    with pytest.raises(BadClusterFrame):
        QuotaReportMessage.decode(largest._replace(gateway_reports=(*largest.gateway_reports, one)).encode())
    with pytest.raises(BadClusterFrame):
        QuotaAssignmentMessage.decode(assignments._replace(assignments=assignments.assignments * 2).encode())


def test_request_id_is_read_from_a_snapshot_frame():
    assert decode_snapshot_request_id(b"\x07" + bytes(7) + b"records") == 7
    with pytest.raises(BadClusterFrame):
        decode_snapshot_request_id(b"short")


def test_hello_has_the_format_of_release_1_4():
    hello = HelloMessage(1, 2, 3, 4, (1, 2), b"mark of a secret", True, (4, 5))
    assert hello.encode()[32:] == b"\2\0\1\2mark of a secret\1\1\2\4\5"
    assert HelloMessage.decode(hello.encode()) == hello
