"""Replication of provisioned rows: version ordering and detection of differences."""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from itertools import pairwise

import pytest

from proxy.storage.provisioned import (
    BUCKETS,
    KEYS,
    LARGEST,
    USUAL,
    KnownRecord,
    KnownRecords,
    added,
    bounds_of,
    first_version,
    is_sudden,
    next_version,
    number_of,
    sum_of,
)
from proxy.storage.row_messages import (
    ASK,
    ROWS,
    TOLD,
    Answer,
    Record,
    decode,
    encode_answer,
    encode_ask,
    encode_root,
    mark_of,
)

ALICE = number_of("subscriber", ["alice", "example.com"])


def known(*states: tuple[int, KnownRecord]) -> KnownRecords:
    made = KnownRecords(USUAL)
    for number, state in states:
        made.put("subscriber", number, state)
    return made


def test_change_gets_a_higher_version_regardless_of_clocks():
    ahead = next_version(5_000_000, node=2, former=0)
    assert next_version(1_000, node=1, former=ahead) > ahead


def test_nodes_pick_the_same_of_two_concurrent_changes():
    one, two = next_version(7, 1, 0), next_version(7, 257, 0)
    assert one != two
    assert known((ALICE, KnownRecord(one, 5, 5))).lacks("subscriber", ALICE, two, 6) == (two > one)
    assert known((ALICE, KnownRecord(two, 6, 6))).lacks("subscriber", ALICE, one, 5) == (one > two)


def test_any_change_beats_initial_rows_and_among_those_the_lowest_node_wins():
    assert first_version(1) > first_version(2) > first_version(257) > first_version(65_535) >= 0
    assert next_version(1, 1, 0) > first_version(1)


def test_nodes_with_the_same_rows_have_equal_digests():
    one = known((ALICE, KnownRecord(3, 7, 7)))
    other = known((ALICE, KnownRecord(1, 5, 5)), (9, KnownRecord(2, 4, 4)))
    assert one.root != other.root
    assert [*other.differing(one.sums, 0)] == sorted({ALICE >> 51, 9 >> 51})
    other.put("subscriber", ALICE, KnownRecord(8, 7, 6))  # this database stores it differently
    other.put("subscriber", 9, KnownRecord(5, 0, 0))  # removed; the other node never had it
    assert one.root == other.root


def test_buckets_differ_by_record_key_and_content():
    one = known(
        (1, KnownRecord(1, 5, 5)), (2, KnownRecord(1, 6, 6)), (LARGEST, KnownRecord(1, 7, 7))
    )
    other = known((1, KnownRecord(1, 5, 5)), (3, KnownRecord(1, 6, 6)))
    found = [[*one.differing(other.sums, first)] for first in (0, 1)]
    assert found == [[0, BUCKETS - 1], [BUCKETS - 1]]


def test_database_normalization_is_not_a_change():
    records = known((1, KnownRecord(1, 5, 6)), (2, KnownRecord(1, 5, 6)), (3, KnownRecord(1, 5, 6)))
    assert records.changed("subscriber", range(1, 6), {1: 6, 2: 5, 4: 9}) == [2, 3, 4]


def test_row_checksums_add_up_within_column_range_even_if_equal():
    assert [added(5, 5), added(LARGEST - 1, 3)] == [10, 2]
    assert sum_of(["a"], ["\udcfe"]) != sum_of(["a"], ["\udcff"]), "bytes that are no text"


def test_identical_record_is_not_requested_again():
    assert not known((ALICE, KnownRecord(3, 7, 7))).lacks("subscriber", ALICE, 99, 7)
    later = [known((ALICE, KnownRecord(3, 7, 7))).lacks("subscriber", ALICE, v, 6) for v in (3, 4)]
    assert later == [False, True]


def test_new_empty_column_does_not_change_the_checksum():
    assert sum_of(["a", "b"], ["x", ""]) == sum_of(["a"], ["x"]) == sum_of(["a", "b"], ["x", None])
    assert sum_of(["a", "b"], ["x", 0]) != sum_of(["a"], ["x"])


def test_every_character_of_every_column_affects_the_checksum():
    """A password may change only in case, and two addresses only in their last column."""
    rows = [["10.0.0.1", 1, 32, 5060, last] for last in ("udp", "UDP", "udp ", "tcp")]
    assert len({sum_of(KEYS["address"], row) for row in rows}) == len(rows)
    assert number_of("address", rows[0]) != number_of("address", rows[-1])


def test_loss_of_over_half_a_table_is_flagged_as_sudden():
    assert is_sudden(gone=100_000, left=0)
    assert not is_sudden(gone=100, left=100_000)
    assert [is_sudden(gone=gone, left=0) for gone in (20, 21)] == [False, True]
    assert [is_sudden(gone=1_000, left=left) for left in (999, 1_000)] == [True, False]


def test_checksums_match_those_of_other_versions():
    """Otherwise the nodes would request everything from each other forever."""
    assert number_of("dispatcher", ["sip:a", 1]) == 5010614639451394890
    assert sum_of(["a", "b"], ["x", 1]) == 8652219469151980827
    assert mark_of(USUAL) == 3396365456075470781
    assert sum_of([*KEYS], [*KEYS.values()]) == 666017481968951759


def test_each_number_is_in_one_bucket():
    edges = [bounds_of(bucket) for bucket in range(BUCKETS)]
    assert (edges[0][0], edges[-1][1]) == (0, 2**63 - 1)
    assert all(one[1] + 1 == other[0] for one, other in pairwise(edges))


def test_messages_round_trip():
    sums = known((ALICE, KnownRecord(3, 7, 7))).sums
    mark = mark_of(USUAL)
    rows = [[name, None, *range(10)] for name in ("alice", "bob", "carol")]
    record = Record("t", ["Alice ", "example.com", "", "5060", "udp"], 3, 7, rows)
    answer = Answer({"t": [*"abcdefghijkl"]}, [record], BUCKETS - 1)
    assert decode(encode_root(mark, 5)) == (TOLD, mark, 5)
    assert decode(encode_ask(mark, BUCKETS - 1, sums)) == (ASK, mark, (BUCKETS - 1, sums))
    assert decode(encode_answer(mark, answer)) == (ROWS, mark, answer)
    assert mark_of(reversed(USUAL)) == mark != mark_of(USUAL[1:])


def test_values_are_sent_in_a_form_that_databases_accept():
    row = [datetime.fromisoformat("2026-01-02T03:04:05"), Decimal("0.50"), b"a\xff"]
    sent = Answer({"t": ["a", "b", "c"]}, [Record("t", [7], LARGEST, LARGEST, [row])], 0)
    plain = ["2026-01-02 03:04:05", "0.50", "a\ufffd"]
    assert decode(encode_answer(1, sent))[2].records == [("t", ["7"], LARGEST, LARGEST, [plain])]


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\1",
        b"\x07" + bytes(40),
        b"\x07" + encode_answer(1, Answer({}, [], 0))[1:],  # of a later version
        encode_ask(1, 0, KnownRecords(USUAL).sums)[:-8],
        b"\3" + bytes(8) + b"[]",
        b"\3" + bytes(8) + b'{"columns": [], "rows": [], "next": 0}',
        *(
            encode_answer(1, Answer({"t": ["a"]}, [Record(table, [], *said)], 0))
            for table, *said in (
                *(("other", 1, 1, [[1]]), ("t", 1, 1, [[1], [2], []])),
                *(("t", 1, 1, [[]]), ("t", 1, 1, [[1, 2]]), ("t", 1, 1, []), ("t", 1, 0, [[1]])),
                *(("t", -1, 1, [[1]]), ("t", 1.5, 1, [[1]]), ("t", 1, LARGEST + 1, [[1]])),
            )
        ),
    ],
)
def test_invalid_message_is_rejected(message):
    with pytest.raises(ValueError, match=r"."):
        decode(message)
