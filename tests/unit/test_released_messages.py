"""Wire formats and numbers that released nodes and processes send and expect.

New names and fields may only be appended.
"""

from __future__ import annotations

import enum
from importlib import import_module
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from proxy.cluster.frames import ClusterFrame, encode_frame, encode_records
from proxy.cluster.messages import FrameKind
from proxy.dialog.states import DialogState, EndReason
from proxy.limits import counters, measures
from proxy.shm import gateway_table
from proxy.shm.history import EventKind
from proxy.storage.queries import (
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    encode_query_result_chunk,
    encode_storage_query,
)
from tests.support.cluster.sample_messages import MESSAGES
from workers.runtime.internal_messages import InternalMessage

NUMBERS = {
    FrameKind: "HELLO=1 WELCOME=2 DATA=3 ACK=4 SNAPSHOT_REQUEST=5 SNAPSHOT_DEFERRED=6 SNAPSHOT=7 "
    "SNAPSHOT_END=8 SNAPSHOT_ACK=9 HEARTBEAT=10 COUNTS=11 BYE=12 QUOTA_REPORT=13 "
    "QUOTA_ASSIGNMENT=14 PROVISIONED_ROWS=20 HISTORY_EVENT=21",
    QueryKind: "FLUSH_PENDING_WRITES=1 COMPARE_TABLE_WITH_DATABASE=2 ENABLE_OR_DISABLE_DATABASE=3 "
    "SYNC_DIALOGS=4 RESTORE_DIALOGS=5 SUBSCRIBER=10 READ_URI_TABLE=11 ALIASES=12 DOMAINS=13 "
    "READ_ADDRESS_TABLE=14 READ_CLUSTER_NODES=15 POLICY_SQL_QUERY=16 "
    "READ_STORED_HA1_ALGORITHMS=17 RELOAD_GATEWAYS=18 REGISTER=20 LOOK_UP_BINDINGS=21 "
    "PROVISIONING_SYNC_FROM_PEER=30",
    QueryStatus: "ANSWERED=0 UNAVAILABLE=1 FAILED=2 RESULT_TOO_LARGE=3 TOO_MANY_QUERIES=4 TIMED_OUT=5",
    InternalMessage: "DATABASE_WRITES_COMMITTED=1 STORAGE_RESULT=2 CREDENTIALS_RESULT=3 "
    "RELOAD_CACHED_TABLE=4 DIALOG_TIMER_EXPIRED=5 CLUSTER_COMMAND=6 HTTP_RESULT=8 "
    "REQUEST_SEND_FAILED=9 PROBE_GATEWAY=10 NAT_PING_RESPONSES=12 REGISTER_TRUNK=13 "
    "SEND_DIALOG_NOTIFY=14 PING_DIALOG=15 PROVISIONED_ROWS=20 HISTORY_EVENT=21 TRACES_CHANGED=25",
    DialogState: "UNCONFIRMED=1 EARLY=2 CONFIRMED_NA=3 CONFIRMED=4 DELETED=5",
    EndReason: "NONE=0 UPSTREAM_BYE=1 DOWNSTREAM_BYE=2 LIFETIME_TIMEOUT=3 MI_TERMINATION=4 "
    "PING_TIMEOUT=5 REINVITE_PING_TIMEOUT=6 SIP_RACE_CONDITION=7 CANCELLED=8 FAILED=9 "
    "SETUP_TIMEOUT=10",
    EventKind: "CALL=1 REGISTERED=2 MOVED=3 UNREGISTERED=4 EXPIRED=5 REFUSED=6 BANNED=7 "
    "GATEWAY_DOWN=8 GATEWAY_UP=9 NODE_LOST=10 NODE_BACK=11",
}
# CRC-32 of each shared file's layout
LAYOUTS = (
    "changes=301437414 shared_cluster_state=3038542255 draining_calls=3934850383 "
    "event_ring=2729749060 flows=1963606770 gateway_table=3869822911 inbox=1260729882 "
    "nonce_table=2671016540 shared_byte_string=1178491617 rate_limit_layout=1951450741 "
    "process_table=2802602226 profile_table=313646875 database_table_cache=915271715 "
    "shards=3424246711 flood_sources=3461180365 worker_table=336766974"
)
KINDS = "changes cluster kept events flows gateways inbox nonces page pipes slots profiles rows shards sources places"
STATISTICS = Path(__file__).parents[1] / "released" / "statistics.txt"
RELEASED_MESSAGES = {
    "HelloMessage": "0100000000000000 0200000000000000 0300000000000000 0400000000000000 0200 01 02"
    "6d61726b206f66206120736563726574",
    "WelcomeMessage": "0900000000000000 0a00000000000000 01",
    "ReplicationAck": "0700000000000000 2000 01 00",
    "SnapshotRequest": "0400000000000000 0010 0001020304050607",
    "SnapshotEnd": "0100000000000000 0200000000000000 ffffffffffffffff",
    "SnapshotAck": "0100000000000000 01",
    "ClusterHeartbeat": "1100000000000000 0b00000000000000 ffffffffffffffff 0500000000000000 01 "
    "00 0200 01"
    "0200 0200 01 0300 00 0100 0000000000000010 0300 03 766970",
    "CallAndRateCountsMessage": "0200 0300000000000000 01 05 7472756e6b 0000000000010000 02 00",
    "QuotaReportMessage": "010000000000000000100300000002000100040000001e0000000f0000000e00"
    "00000200000001000000056e6f727468",
    "QuotaAssignmentMessage": ("0300000002000500000010000000056e6f727468010000000000000005736f757468"),
}


@pytest.mark.parametrize("names", NUMBERS, ids=lambda names: names.__name__)
def test_enum_members_keep_their_numbers(names: type[enum.IntEnum]) -> None:
    released = {name: int(number) for name, number in (s.split("=") for s in NUMBERS[names].split())}
    assert {name: names[name].value for name in released} == released


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_cluster_messages_keep_their_encoding(message: Any) -> None:
    released = bytes.fromhex(RELEASED_MESSAGES[type(message).__name__])
    assert message.encode()[: len(released)] == released


def test_frames_and_storage_queries_keep_their_encoding() -> None:
    body = encode_records(b"head", [(1, b"key", b"body")])
    assert encode_frame(ClusterFrame(3, 1, 1, 2, 9, 17, body)) == bytes.fromhex(
        "53500103 2c00 0100 0100 0200 0000 0000 1b000000 0900000000000000 1100000000000000"
        "d302991f cebd4104 68656164 01000000 13000000 0100 0300 04000000 6b6579 626f6479"
    )
    query = encode_storage_query(StorageQuery(10, 3, 7, [b"alice", None]))
    assert query == b"\x0a\3\0\7\0\0\0\2\0\5\0\0\0alice\xff\xff\xff\xff"
    part = encode_query_result_chunk(QueryResultPart(7, 0, True, [[b"1"]]))
    assert part == b"\7\0\0\0\0\1\1\0\1\0\0\x001"


def test_shared_files_keep_their_layouts() -> None:
    released = dict(part.split("=") for part in LAYOUTS.split())
    modules = {name: import_module(f"proxy.shm.{name}") for name in released}
    checksums = {name: str(crc32(module.FILE_LAYOUT_DESCRIPTION.encode())) for name, module in modules.items()}
    assert checksums == released
    assert " ".join(module.FILE_TYPE_TAG.decode() for module in modules.values()) == KINDS


def test_statistics_keep_their_names_and_columns() -> None:
    released = STATISTICS.read_text().splitlines()  # an empty line is a free column
    assert list(counters.COUNTER_NAMES[: len(released)]) == released
    columns = [
        measures.BASE_COLUMN_OF_REQUESTS_SENT,
        measures.BASE_COLUMN_OF_RESPONSES_RECEIVED,
        measures.BASE_COLUMN_OF_RESPONSES_SENT,
        measures.BASE_COLUMN_OF_QUEUE_TIMES,
    ]
    first = measures.BASE_COLUMN_OF_REQUESTS_RECEIVED
    assert " ".join(measures.COUNTED_SIP_METHODS + measures.SIP_MESSAGE_TYPES_WITH_HISTOGRAM) == (
        "ACK BYE CANCEL INFO INVITE MESSAGE NOTIFY OPTIONS PRACK PUBLISH REFER REGISTER SUBSCRIBE "
        "UPDATE other REGISTER INVITE OPTIONS other request response"
    )
    assert [column - first for column in columns] == [15, 30, 630, 1_230]
    counts = [
        "CALLS_ATTEMPTED_COUNTER",
        "CALLS_ANSWERED_COUNTER",
        "CALLS_RINGING_OR_ANSWERED_COUNTER",
        "POST_DIAL_DELAY_MS_COUNTER",
        "OVER_CALL_LIMIT_COUNTER",
        "OVER_CPS_LIMIT_COUNTER",
        "RESPONSE_TIMEOUTS_COUNTER",
        "OTHER_STATUS_FAILURES_COUNTER",
    ]
    assert [getattr(gateway_table, name) for name in counts] == list(range(8))
    assert (measures.BASE_COLUMN_OF_PROCESSING_TIMES - first, measures.SHM_COLUMN_AFTER_HISTOGRAMS - first) == (
        1_245,
        1_320,
    )
