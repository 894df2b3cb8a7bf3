"""The messages exchanged between the storage process and other processes."""

from __future__ import annotations

import pytest

from proxy.storage.backends import backend_for_url
from proxy.storage.queries import (
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    decode_query_result_chunk,
    decode_storage_query,
    encode_column_value,
    encode_query_result_chunk,
    encode_storage_query,
)
from proxy.storage.status import persisted_deletions_watermark

RELEASED = """
FLUSH_PENDING_WRITES=1 COMPARE_TABLE_WITH_DATABASE=2 ENABLE_OR_DISABLE_DATABASE=3 SYNC_DIALOGS=4
RESTORE_DIALOGS=5 SUBSCRIBER=10 READ_URI_TABLE=11 ALIASES=12 DOMAINS=13 READ_ADDRESS_TABLE=14
READ_CLUSTER_NODES=15 POLICY_SQL_QUERY=16 READ_STORED_HA1_ALGORITHMS=17 RELOAD_GATEWAYS=18
REGISTER=20 LOOK_UP_BINDINGS=21 PROVISIONING_SYNC_FROM_PEER=30 POLICY_SQL_WRITE=31 DIALPLAN=32
ANSWERED=0 UNAVAILABLE=1 FAILED=2 RESULT_TOO_LARGE=3 TOO_MANY_QUERIES=4 TIMED_OUT=5
"""


@pytest.mark.parametrize(
    ("message", "encode", "decode"),
    [
        (
            StorageQuery(10, 65_535, 2**32 - 1, [None, b"", bytes(70_000), b"bob"]),
            encode_storage_query,
            decode_storage_query,
        ),
        (
            QueryResultPart(2**32 - 1, 2, True, [[None, b""], [], [b"bob"]]),
            encode_query_result_chunk,
            decode_query_result_chunk,
        ),
    ],
)
def test_message_round_trips_and_truncation_is_rejected(message, encode, decode):
    assert decode(encode(message)) == message
    for end in (3, -1, -4):
        with pytest.raises(ValueError, match="truncated"):
            decode(encode(message)[:end])


def test_kind_and_status_numbers_match_the_released_version():
    numbers = " ".join(f"{member.name}={member.value}" for kind in (QueryKind, QueryStatus) for member in kind)
    assert set(numbers.split()) >= set(RELEASED.split())


def test_any_column_value_converts_to_a_field():
    fields = [encode_column_value(value) for value in (None, b"\xff", " Zo\xeb ", "\udcff", 0)]
    assert fields == [None, b"\xff", b" Zo\xc3\xab ", b"?", b"0"]


def test_url_scheme_is_case_insensitive():
    assert backend_for_url("Rediss://h") == backend_for_url("redis://h") != backend_for_url("sqlite:///redis:")


def test_no_removal_is_settled_until_storage_reports_it():
    pages = (b"", b"{}", b'{"removals_written": {"2": 9}}', b'{"removals_written": {"1": 7}}')
    assert [persisted_deletions_watermark(page, 1) for page in pages] == [0, 0, 0, 7]
