"""Tests for database queries about users, and for reading their rows."""

from __future__ import annotations

import pytest

from proxy.features.auth import subscriber
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery, SubscriberQuery
from proxy.sip.digest import DUMMY_HA1S, compute_all_ha1s


@pytest.mark.parametrize(("use_domain", "queried_domain"), [(True, b"example.com"), (False, None)])
def test_domain_is_queried_only_with_use_domain(use_domain, queried_domain):
    names = b"alice", b"realm", b"example.com"
    query = SubscriberQuery(*names, use_domain=use_domain, calculate_ha1=True)
    assert query.query_parameters() == [b"alice", queried_domain]


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ([b"sales", b"example.com", b"alice", b"Example.COM."], b"alice\0example.com"),
        ([b"SALES", b"example.com", b"alice", b"example.com"], None),
        ([b"sales", b"example.com", b"alice", None], None),
        ([b"sales", b"example.com", b"", b"example.com"], None),
    ],
)
def test_alias_row_needs_exact_name_and_complete_target(row, expected):
    """A database may compare case-insensitively, and rows may have empty columns."""
    other = [b"Sales", b"example.com", b"bob", b"example.com"]
    assert AliasQuery(b"sales", b"example.com.").encode_result_rows([other, other, row]) == expected


def test_domain_is_normalised():
    assert AliasQuery(b"sales", b"example.com.").query_parameters() == [b"sales", b"example.com"]
    hashes: list[bytes | None] = [b"0" * 32, b"1" * 32, b"2" * 32]
    rows = [
        [b"alice", domain, None, own, None, None]
        for domain, own in zip((b"example.org", b"", b"Example.COM."), hashes, strict=True)
    ]
    # without a match, the first row is used
    for domain, row in ((b"example.com", rows[2]), (b"example.net", rows[0])):
        names = b"alice", b"example.org", domain
        query = SubscriberQuery(*names, use_domain=False, calculate_ha1=False)
        assert query.encode_result_rows(rows) == query.encode_result_rows([row])


@pytest.mark.parametrize(("more", "ha1b"), [([b" %b " % (b"3" * 32)], b"3" * 32), ([], None)])
def test_username_with_domain_uses_only_ha1b_column(more, ha1b):
    query = SubscriberQuery(b"a", b"b", use_domain=True, calculate_ha1=False, full_name=b"a@b")
    record = query.encode_result_rows([[b"a", b"b", None, b"0" * 32, b"1" * 64, b"2" * 64, *more]])
    assert [subscriber.get_ha1(record, kind) for kind in range(3)] == [ha1b or DUMMY_HA1S[0], *DUMMY_HA1S[1:]]


def test_hash_in_wrong_column_does_not_affect_other_hashes():
    record = subscriber.pack_ha1s((b"1" * 64, b"2" * 64, None))
    assert [subscriber.get_ha1(record, kind) for kind in range(2)] == [DUMMY_HA1S[0], b"2" * 64]


def test_subscriber_record_stores_hashes_not_password():
    ha1s = compute_all_ha1s(b"alice", b"example.com", b" secret ")
    query = SubscriberQuery(b"alice", b"example.com", use_domain=True, calculate_ha1=True)
    assert query.encode_result_rows([[b"Alice", b"example.com", b"secret", None, None, None]]) is None
    record = query.encode_result_rows([[b"alice", b"example.com", b" secret ", None, None, None]])
    assert record is not None
    assert b"secret" not in record
    assert [subscriber.get_ha1(record, kind) for kind in range(3)] == list(ha1s)
    columns = SubscriberQuery(b"alice", b"example.com", use_domain=False, calculate_ha1=False)
    record = columns.encode_result_rows([[b"alice", b"", b"secret", ha1s[0].upper(), b"", b"zz" * 32]])
    empty = query.encode_result_rows([[b"alice", b"", b"", *ha1s]])
    for stored, expected in ((record, ha1s[0]), (empty, DUMMY_HA1S[0]), (b"nonsense", DUMMY_HA1S[0])):
        assert stored is not None
        assert [subscriber.has_ha1(stored, kind) for kind in range(3)] == [stored is record, False, False]
        assert [subscriber.get_ha1(stored, kind) for kind in range(3)] == [expected, *DUMMY_HA1S[1:]]


AMBIGUOUS_NAMES = ((b"a", b"bc"), (b"ca", b"b"), (b"a", b"c"))


def test_query_kinds_have_distinct_cache_keys():
    keys = {
        AliasQuery(b"a", b"b").cache_key,
        AliasQuery(b"b", b"a").cache_key,
        *(kind(*two).cache_key for kind in (AllowedUrisQuery, AliasQuery) for two in AMBIGUOUS_NAMES),
        AllowedUrisQuery(b"a", b"b").cache_key,
        SubscriberQuery(b"a", b"b", b"b", use_domain=True, calculate_ha1=True).cache_key,
        SubscriberQuery(b"a", b"b", b"c", use_domain=True, calculate_ha1=True).cache_key,
        SubscriberQuery(b"a", b"d", b"c", use_domain=True, calculate_ha1=True).cache_key,
        SubscriberQuery(b"a", b"b", use_domain=True, calculate_ha1=True, full_name=b"a@b").cache_key,
    }
    assert len(keys) == 13


@pytest.mark.parametrize(("names", "expected"), [([None, b"sales", b"", b"X "], b"sales\0X "), ([], None)])
def test_empty_uri_names_are_skipped(names, expected):
    rows = [[b"alice", name] for name in names]
    assert AllowedUrisQuery(b"alice", b"example.com").encode_result_rows(rows) == expected
