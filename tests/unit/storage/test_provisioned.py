"""Replication of provisioned rows: version ordering and detection of differences."""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from itertools import pairwise

import pytest

from proxy.storage.provisioned import (
    DEFAULT_REPLICATED_TABLES,
    MAX_BIGINT,
    RECORD_KEY_COLUMNS,
    SYNC_BUCKET_COUNT,
    ProvisionedRecordVersionAndChecksums,
    ProvisioningChecksumIndex,
    combine_checksums,
    initial_record_version,
    is_mass_deletion,
    next_record_version,
    record_id_for_key,
    record_id_range_of_bucket,
    row_checksum,
)
from proxy.storage.row_messages import (
    ALL_ROWS_HASH_ANNOUNCEMENT,
    ROW_SYNC_REQUEST,
    ROW_SYNC_RESPONSE,
    DatabaseSyncResponse,
    ProvisionedRecord,
    decode_database_sync_message,
    encode_checksum_announcement,
    encode_database_sync_response,
    encode_sync_request,
    table_names_hash,
)

ALICE = record_id_for_key("subscriber", ["alice", "example.com"])


def index_with(*states: tuple[int, ProvisionedRecordVersionAndChecksums]) -> ProvisioningChecksumIndex:
    index = ProvisioningChecksumIndex(DEFAULT_REPLICATED_TABLES)
    for number, state in states:
        index.set_record_version_and_checksums("subscriber", number, state)
    return index


def test_change_gets_a_higher_version_regardless_of_clocks():
    ahead = next_record_version(5_000_000, node=2, previous_version=0)
    assert next_record_version(1_000, node=1, previous_version=ahead) > ahead


def test_nodes_pick_the_same_of_two_concurrent_changes():
    one, two = next_record_version(7, 1, 0), next_record_version(7, 257, 0)
    assert one != two
    assert index_with((ALICE, ProvisionedRecordVersionAndChecksums(one, 5, 5))).should_accept_peer_record(
        "subscriber", ALICE, two, 6
    ) == (two > one)
    assert index_with((ALICE, ProvisionedRecordVersionAndChecksums(two, 6, 6))).should_accept_peer_record(
        "subscriber", ALICE, one, 5
    ) == (one > two)


def test_any_change_beats_initial_rows_and_among_those_the_lowest_node_wins():
    assert (
        initial_record_version(1)
        > initial_record_version(2)
        > initial_record_version(257)
        > initial_record_version(65_535)
        >= 0
    )
    assert next_record_version(1, 1, 0) > initial_record_version(1)


def test_nodes_with_the_same_rows_have_equal_digests():
    one = index_with((ALICE, ProvisionedRecordVersionAndChecksums(3, 7, 7)))
    other = index_with(
        (ALICE, ProvisionedRecordVersionAndChecksums(1, 5, 5)), (9, ProvisionedRecordVersionAndChecksums(2, 4, 4))
    )
    assert one.overall_checksum != other.overall_checksum
    assert [*other.differing_buckets(one.bucket_checksums, 0)] == sorted({ALICE >> 51, 9 >> 51})
    # this database stores it differently
    other.set_record_version_and_checksums("subscriber", ALICE, ProvisionedRecordVersionAndChecksums(8, 7, 6))
    # removed; the other node never had it
    other.set_record_version_and_checksums("subscriber", 9, ProvisionedRecordVersionAndChecksums(5, 0, 0))
    assert one.overall_checksum == other.overall_checksum


def test_buckets_differ_by_record_key_and_content():
    one = index_with(
        (1, ProvisionedRecordVersionAndChecksums(1, 5, 5)),
        (2, ProvisionedRecordVersionAndChecksums(1, 6, 6)),
        (MAX_BIGINT, ProvisionedRecordVersionAndChecksums(1, 7, 7)),
    )
    other = index_with(
        (1, ProvisionedRecordVersionAndChecksums(1, 5, 5)), (3, ProvisionedRecordVersionAndChecksums(1, 6, 6))
    )
    differences = [[*one.differing_buckets(other.bucket_checksums, first)] for first in (0, 1)]
    assert differences == [[0, SYNC_BUCKET_COUNT - 1], [SYNC_BUCKET_COUNT - 1]]


def test_database_normalization_is_not_a_change():
    records = index_with(
        (1, ProvisionedRecordVersionAndChecksums(1, 5, 6)),
        (2, ProvisionedRecordVersionAndChecksums(1, 5, 6)),
        (3, ProvisionedRecordVersionAndChecksums(1, 5, 6)),
    )
    assert records.changed_record_ids("subscriber", range(1, 6), {1: 6, 2: 5, 4: 9}) == [2, 3, 4]


def test_row_checksums_add_up_within_column_range_even_if_equal():
    assert [combine_checksums(5, 5), combine_checksums(MAX_BIGINT - 1, 3)] == [10, 2]
    assert row_checksum(["a"], ["\udcfe"]) != row_checksum(["a"], ["\udcff"]), "undecodable bytes affect the checksum"


def test_identical_record_is_not_requested_again():
    assert not index_with((ALICE, ProvisionedRecordVersionAndChecksums(3, 7, 7))).should_accept_peer_record(
        "subscriber", ALICE, 99, 7
    )
    later = [
        index_with((ALICE, ProvisionedRecordVersionAndChecksums(3, 7, 7))).should_accept_peer_record(
            "subscriber", ALICE, v, 6
        )
        for v in (3, 4)
    ]
    assert later == [False, True]


def test_new_empty_column_does_not_change_the_checksum():
    assert row_checksum(["a", "b"], ["x", ""]) == row_checksum(["a"], ["x"]) == row_checksum(["a", "b"], ["x", None])
    assert row_checksum(["a", "b"], ["x", 0]) != row_checksum(["a"], ["x"])


def test_every_character_of_every_column_affects_the_checksum():
    """A password may change only in case, and two addresses only in their last column."""
    rows = [["10.0.0.1", 1, 32, 5060, last] for last in ("udp", "UDP", "udp ", "tcp")]
    assert len({row_checksum(RECORD_KEY_COLUMNS["address"], row) for row in rows}) == len(rows)
    assert record_id_for_key("address", rows[0]) != record_id_for_key("address", rows[-1])


def test_loss_of_over_half_a_table_is_flagged_as_sudden():
    assert is_mass_deletion(deleted_count=100_000, remaining_count=0)
    assert not is_mass_deletion(deleted_count=100, remaining_count=100_000)
    assert [is_mass_deletion(deleted_count=lost_count, remaining_count=0) for lost_count in (20, 21)] == [False, True]
    assert [is_mass_deletion(deleted_count=1_000, remaining_count=left) for left in (999, 1_000)] == [True, False]


def test_checksums_match_those_of_other_versions():
    """Otherwise the nodes would request everything from each other forever."""
    assert record_id_for_key("dispatcher", ["sip:a", 1]) == 5010614639451394890
    assert row_checksum(["a", "b"], ["x", 1]) == 8652219469151980827
    assert table_names_hash(DEFAULT_REPLICATED_TABLES) == 3396365456075470781
    assert row_checksum([*RECORD_KEY_COLUMNS], [*RECORD_KEY_COLUMNS.values()]) == 666017481968951759


def test_each_number_is_in_one_bucket():
    edges = [record_id_range_of_bucket(bucket) for bucket in range(SYNC_BUCKET_COUNT)]
    assert (edges[0][0], edges[-1][1]) == (0, 2**63 - 1)
    assert all(one[1] + 1 == other[0] for one, other in pairwise(edges))


def test_messages_round_trip():
    sums = index_with((ALICE, ProvisionedRecordVersionAndChecksums(3, 7, 7))).bucket_checksums
    mark = table_names_hash(DEFAULT_REPLICATED_TABLES)
    rows = [[name, None, *range(10)] for name in ("alice", "bob", "carol")]
    record = ProvisionedRecord("t", ["Alice ", "example.com", "", "5060", "udp"], 3, 7, rows)
    response = DatabaseSyncResponse({"t": [*"abcdefghijkl"]}, [record], SYNC_BUCKET_COUNT - 1)
    assert decode_database_sync_message(encode_checksum_announcement(mark, 5)) == (ALL_ROWS_HASH_ANNOUNCEMENT, mark, 5)
    assert decode_database_sync_message(encode_sync_request(mark, SYNC_BUCKET_COUNT - 1, sums)) == (
        ROW_SYNC_REQUEST,
        mark,
        (SYNC_BUCKET_COUNT - 1, sums),
    )
    assert decode_database_sync_message(encode_database_sync_response(mark, response)) == (
        ROW_SYNC_RESPONSE,
        mark,
        response,
    )
    assert (
        table_names_hash(reversed(DEFAULT_REPLICATED_TABLES)) == mark != table_names_hash(DEFAULT_REPLICATED_TABLES[1:])
    )


def test_values_are_sent_in_a_form_that_databases_accept():
    row = [datetime.fromisoformat("2026-01-02T03:04:05"), Decimal("0.50"), b"a\xff"]
    sent = DatabaseSyncResponse({"t": ["a", "b", "c"]}, [ProvisionedRecord("t", [7], MAX_BIGINT, MAX_BIGINT, [row])], 0)
    plain = ["2026-01-02 03:04:05", "0.50", "a\ufffd"]
    assert decode_database_sync_message(encode_database_sync_response(1, sent))[2].records == [
        ("t", ["7"], MAX_BIGINT, MAX_BIGINT, [plain])
    ]


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\1",
        b"\x07" + bytes(40),
        b"\x07" + encode_database_sync_response(1, DatabaseSyncResponse({}, [], 0))[1:],  # of a later version
        encode_sync_request(1, 0, ProvisioningChecksumIndex(DEFAULT_REPLICATED_TABLES).bucket_checksums)[:-8],
        b"\3" + bytes(8) + b"[]",
        b"\3" + bytes(8) + b'{"columns": [], "rows": [], "next": 0}',
        *(
            encode_database_sync_response(
                1, DatabaseSyncResponse({"t": ["a"]}, [ProvisionedRecord(table, [], *said)], 0)
            )
            for table, *said in (
                *(("other", 1, 1, [[1]]), ("t", 1, 1, [[1], [2], []])),
                *(("t", 1, 1, [[]]), ("t", 1, 1, [[1, 2]]), ("t", 1, 1, []), ("t", 1, 0, [[1]])),
                *(("t", -1, 1, [[1]]), ("t", 1.5, 1, [[1]]), ("t", 1, MAX_BIGINT + 1, [[1]])),
            )
        ),
    ],
)
def test_invalid_message_is_rejected(message):
    with pytest.raises(ValueError, match=r"."):
        decode_database_sync_message(message)
