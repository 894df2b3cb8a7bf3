"""Tests for stateless digest nonces."""

from __future__ import annotations

import pytest

from proxy.features.auth.nonce import DigestNonceIssuer, nonce_serial

SECRET = b"sixteen bytes or more"
NOW = 1_700_000_000_000
REALM = b"example.com"


def nonces(origin: int = 1, secret: bytes = SECRET, **options: int) -> DigestNonceIssuer:
    return DigestNonceIssuer(secret, origin, lifetime_ms=1000, **options)


def test_nonce_verifies_only_with_same_secret():
    nonce = nonces(1).generate(NOW, REALM, 3, b"192.0.2.1")
    assert len(nonce) == 44
    assert nonces(2).verified_issue_time_ms(nonce, REALM, 3, b"192.0.2.9") == NOW
    assert nonces(1, SECRET + b"!").verified_issue_time_ms(nonce, REALM, 3, b"192.0.2.1") == 0


def test_nonces_are_unique():
    generated = {nonces(origin).generate(NOW, REALM, 3, b"") for origin in range(50)}
    maker = nonces(1)
    generated |= {maker.generate(NOW, REALM, 3, b"") for _ in range(50)}
    assert len(generated) == 99
    assert len({nonce_serial(nonce) for nonce in generated}) == 99


def test_nonce_names_the_node_that_counts_its_uses():
    issuer, other = nonces(1, node_id=7), nonces(2, node_id=65_287)  # 0xff07
    generated = {issuer.generate(NOW, REALM, 3, b"") for _ in range(50)}
    assert len({nonce_serial(nonce) for nonce in generated}) == 50
    assert {nonce[12:16] for nonce in generated} == {b"0007"}
    assert all(nonce_serial(nonce) == int(nonce[12:28], 16) for nonce in generated)
    assert nonce_serial(b"0" * 44) == 1
    one = generated.pop()
    assert other.verified_issue_time_ms(one, REALM, 3, b"") == NOW
    assert issuer.was_issued_by_this_node(one)
    assert not other.was_issued_by_this_node(one)
    assert not issuer.was_issued_by_this_node(other.generate(NOW, REALM, 3, b""))
    assert nonces().was_issued_by_this_node(one)


def test_nonce_is_bound_to_realm_algorithm_and_optionally_source():
    issuer = nonces(binds_nonce_to_source=True)
    nonce = issuer.generate(NOW, REALM, 3, b"192.0.2.1")
    assert issuer.verified_issue_time_ms(nonce, REALM, 3, b"192.0.2.1") == NOW
    for realm, algorithm, source in (
        (b"example.org", 3, b"192.0.2.1"),
        (REALM.upper(), 3, b"192.0.2.1"),
        (REALM, 1, b"192.0.2.1"),
        (REALM, 3, b"192.0.2.2"),
    ):
        assert issuer.verified_issue_time_ms(nonce, realm, algorithm, source) == 0


def test_any_modified_character_invalidates_nonce():
    issuer = nonces()
    nonce = issuer.generate(NOW, REALM, 3, b"")
    for at in range(len(nonce)):
        for digit in b"0fAg\x00\xff":
            changed = nonce[:at] + bytes((digit,)) + nonce[at + 1 :]
            assert issuer.verified_issue_time_ms(changed, REALM, 3, b"") == (NOW if changed == nonce else 0)
    for other in (b"", nonce[:-1], nonce + b"0", b"x" * 44, nonce.upper()):
        assert issuer.verified_issue_time_ms(other, REALM, 3, b"") == (NOW if other == nonce else 0)


def test_nonce_lifetime_and_clock_skew_limits():
    issuer = nonces()
    assert issuer.is_fresh(NOW, NOW)
    assert issuer.is_fresh(NOW, NOW + 999)
    assert not issuer.is_fresh(NOW, NOW + 1000)
    assert issuer.is_fresh(NOW + 10_000, NOW)  # a peer's clock is ahead
    assert not issuer.is_fresh(NOW + 10_001, NOW)


def test_short_secret_is_rejected():
    with pytest.raises(ValueError, match="16 bytes"):
        nonces(secret=b"x" * 15)


def test_retransmission_hash_cannot_be_forged_without_secret():
    """A replay with the same hash as the original would count as a retransmission."""
    source, other_source = b"192.0.2.1:5060", b"192.0.2.2:5060"
    twin = nonces(1).hash_datagram_and_source(b"REGISTER", source)
    assert nonces(2).hash_datagram_and_source(b"REGISTER", source) == twin, "every worker must compute the same hash"
    others = {
        nonces(1, SECRET + b"!").hash_datagram_and_source(b"REGISTER", source),
        nonces(1).hash_datagram_and_source(b"REGISTER", other_source),
        nonces(1).hash_datagram_and_source(b"REGISTER ", source),
        nonces(1).hash_datagram_and_source(b"REGISTER" + source, b""),
    }
    assert len(others) == 4
    assert twin not in others


def test_retransmission_hash_covers_every_byte():
    """Otherwise a replay with another Contact would pass as a retransmission."""
    issuer, data, source = nonces(), bytes(range(70)), b"192.0.2.1:5060"
    others = [data[:at] + b"\xff" + data[at + 1 :] for at in range(len(data))]
    marks = {issuer.hash_datagram_and_source(variant, source) for variant in (data, *others)} | {
        issuer.hash_datagram_and_source(data, b"192.0.2.1:5")
    }
    assert len(marks) == len(data) + 2
    assert issuer.hash_datagram_and_source(bytes(data), source) == nonces().hash_datagram_and_source(data, source)


@pytest.mark.parametrize("node", [0, 7])
def test_consecutive_nonces_share_a_page_of_the_table_and_use_all_sets(node):
    issuer = nonces(node_id=node)
    sets = [nonce_serial(issuer.generate(NOW, REALM, 3, b"")) % 128 for _ in range(4_000)]
    assert all(len({each // 8 for each in sets[at : at + 8]}) == 1 for at in range(0, 4_000, 8))
    assert len(set(sets[::2])) == 128  # even if only one of two offered algorithms is used
