"""Tests for the encrypted token that carries a call's original From and To in the Route."""

import pytest

from proxy.core.signing.encryption import decrypt_token, encrypt_token
from proxy.core.signing.from_to_token import (
    decrypt_header_values_from_route,
    encrypt_header_values_for_route,
    replace_host_in_contact,
)
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.uri import parse_uri

SIGNER = BranchAndRouteSigner(b"sixteen bytes or more")
NAMES = [b"<sip:+49301111@example.com>", b'"Anonymous" <sip:anonymous@anonymous.invalid>', b"", b""]


def test_names_token_is_readable_only_with_secret():
    token = encrypt_header_values_for_route(SIGNER, b"call", NAMES)
    assert parse_uri(b"sip:192.0.2.100;lr" + token).param(b"names")
    assert b"49301111" not in token
    assert decrypt_header_values_from_route(SIGNER, b"call", b";callee=x" + token + b";x=y") == NAMES
    assert decrypt_header_values_from_route(BranchAndRouteSigner(b"another one of sixteen"), b"call", token) == []


def test_another_node_decrypts_any_bytes_for_same_call_only():
    texts, node = [b"\xff\x80 <sip:a@b>"], BranchAndRouteSigner(b"sixteen bytes or more")
    token = encrypt_token(SIGNER, b"call", texts, True)
    assert [decrypt_token(node, call_id, token, True) for call_id in (b"call", b"")] == [texts, []]


def test_token_cache_is_limited():
    signer = BranchAndRouteSigner(b"sixteen bytes or more")
    signer.decrypted_token_cache.update(dict.fromkeys(range(4_095)))
    for call_id, size in ((b"one", 4_096), (b"another", 1)):
        encrypt_header_values_for_route(signer, call_id, NAMES)
        assert len(signer.decrypted_token_cache) == size


def test_foreign_or_corrupt_token_yields_nothing():
    token = encrypt_header_values_for_route(SIGNER, b"call", NAMES)
    assert decrypt_header_values_from_route(SIGNER, b"another", token) == []
    for other in (token[:-4] + b"AAAA", b"", b";names=", b";names=A", b";names=%%%%", token[:20]):
        assert decrypt_header_values_from_route(SIGNER, b"call", other) == []


@pytest.mark.parametrize(
    ("contact", "expected"),
    [
        (b"<sip:alice@10.0.0.1:5062;ob>;expires=9", b"<sip:alice@pbx.example>;expires=9"),
        (b'<sip:10.0.0.1:5062>;+sip.instance="<u>"', b'<sip:pbx.example>;+sip.instance="<u>"'),
        (b'"Desk -> 5" <sip:alice@10.0.0.1>;isfocus', b"<sip:alice@pbx.example>;isfocus"),
        (b'sip:alice@10.0.0.1;+sip.instance="<u>"', b'<sip:alice@pbx.example>;+sip.instance="<u>"'),
        (b"<sips:10.0.0.1>, <sip:b@x>", b"<sips:pbx.example>, <sip:b@x>"),
        (b"<sip:alice@10.0.0.1", b"<sip:pbx.example>"),
        (b"*", b"<sip:pbx.example>"),
    ],
)
def test_contact_host_is_replaced(contact, expected):
    assert replace_host_in_contact(contact, b"pbx.example") == expected
