"""What the database is asked about users, and how its rows are read."""

from __future__ import annotations

import pytest

from proxy.features.auth import subscriber
from proxy.features.auth.user_queries import AliasQuestion, SubscriberQuestion, UrisQuestion
from proxy.sip.digest import NOBODY, ha1s_of


@pytest.mark.parametrize(("use_domain", "asked"), [(True, b"example.com"), (False, None)])
def test_a_domain_is_asked_for_where_it_tells_users_apart(use_domain, asked):
    names = b"alice", b"realm", b"example.com"
    question = SubscriberQuestion(*names, use_domain=use_domain, calculate_ha1=True)
    assert question.fields() == [b"alice", asked]


@pytest.mark.parametrize(
    ("row", "found"),
    [
        ([b"sales", b"example.com", b"alice", b"Example.COM."], b"alice\0example.com"),
        ([b"SALES", b"example.com", b"alice", b"example.com"], None),
        ([b"sales", b"example.com", b"alice", None], None),
        ([b"sales", b"example.com", b"", b"example.com"], None),
    ],
)
def test_an_alias_is_for_somebody_at_a_domain(row, found):
    """A database compares without case, and may have gaps."""
    other = [b"Sales", b"example.com", b"bob", b"example.com"]
    assert AliasQuestion(b"sales", b"example.com.").encode([other, other, row]) == found


def test_a_domain_is_the_same_however_it_is_written():
    assert AliasQuestion(b"sales", b"example.com.").fields() == [b"sales", b"example.com"]
    hashes: list[bytes | None] = [b"0" * 32, b"1" * 32, b"2" * 32]
    rows = [
        [b"alice", domain, None, own, None, None]
        for domain, own in zip((b"example.org", b"", b"Example.COM."), hashes, strict=True)
    ]
    for domain, row in ((b"example.com", rows[2]), (b"example.net", rows[0])):  # else the first
        names = b"alice", b"example.org", domain
        question = SubscriberQuestion(*names, use_domain=False, calculate_ha1=False)
        assert question.encode(rows) == question.encode([row])


@pytest.mark.parametrize(("more", "ha1b"), [([b" %b " % (b"3" * 32)], b"3" * 32), ([], None)])
def test_a_name_with_its_domain_has_the_hash_of_its_own_column_alone(more, ha1b):
    question = SubscriberQuestion(
        b"a", b"b", use_domain=True, calculate_ha1=False, full_name=b"a@b"
    )
    record = question.encode([[b"a", b"b", None, b"0" * 32, b"1" * 64, b"2" * 64, *more]])
    assert [subscriber.ha1_in(record, kind) for kind in range(3)] == [
        ha1b or NOBODY[0],
        *NOBODY[1:],
    ]


def test_a_hash_in_the_column_of_another_spoils_no_other():
    record = subscriber.pack((b"1" * 64, b"2" * 64, None))
    assert [subscriber.ha1_in(record, kind) for kind in range(2)] == [NOBODY[0], b"2" * 64]


def test_a_subscriber_is_what_stands_for_the_password():
    ha1s = ha1s_of(b"alice", b"example.com", b" secret ")
    question = SubscriberQuestion(b"alice", b"example.com", use_domain=True, calculate_ha1=True)
    assert question.encode([[b"Alice", b"example.com", b"secret", None, None, None]]) is None
    record = question.encode([[b"alice", b"example.com", b" secret ", None, None, None]])
    assert record is not None
    assert b"secret" not in record
    assert [subscriber.ha1_in(record, kind) for kind in range(3)] == list(ha1s)
    columns = SubscriberQuestion(b"alice", b"example.com", use_domain=False, calculate_ha1=False)
    record = columns.encode([[b"alice", b"", b"secret", ha1s[0].upper(), b"", b"zz" * 32]])
    empty = question.encode([[b"alice", b"", b"", *ha1s]])
    for kept, found in ((record, ha1s[0]), (empty, NOBODY[0]), (b"nonsense", NOBODY[0])):
        assert kept is not None
        assert [subscriber.has_ha1(kept, kind) for kind in range(3)] == [
            kept is record,
            False,
            False,
        ]
        assert [subscriber.ha1_in(kept, kind) for kind in range(3)] == [found, *NOBODY[1:]]


ALIKE = ((b"a", b"bc"), (b"ca", b"b"), (b"a", b"c"))


def test_questions_of_different_kinds_are_kept_apart():
    keys = {
        AliasQuestion(b"a", b"b").key,
        AliasQuestion(b"b", b"a").key,
        *(kind(*two).key for kind in (UrisQuestion, AliasQuestion) for two in ALIKE),
        UrisQuestion(b"a", b"b").key,
        SubscriberQuestion(b"a", b"b", b"b", use_domain=True, calculate_ha1=True).key,
        SubscriberQuestion(b"a", b"b", b"c", use_domain=True, calculate_ha1=True).key,
        SubscriberQuestion(b"a", b"d", b"c", use_domain=True, calculate_ha1=True).key,
        SubscriberQuestion(b"a", b"b", use_domain=True, calculate_ha1=True, full_name=b"a@b").key,
    }
    assert len(keys) == 13


@pytest.mark.parametrize(
    ("names", "found"), [([None, b"sales", b"", b"X "], b"sales\0X "), ([], None)]
)
def test_a_name_without_a_text_is_none(names, found):
    rows = [[b"alice", name] for name in names]
    assert UrisQuestion(b"alice", b"example.com").encode(rows) == found
