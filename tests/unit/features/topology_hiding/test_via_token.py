"""Tests for the token in our Via, from which a topology-hidden response is restored."""

from __future__ import annotations

from proxy.core.signing.encryption import encrypt_token
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import DIRECTION_TO_CALLER, TopologyHidingState
from proxy.features.topology_hiding.via_token import read_via_token
from proxy.sip.message import Message, parse

BRANCH = b"z9hG4bKours"


def response(status: int, token: bytes) -> Message:
    return parse(
        b"SIP/2.0 %d Reason\r\nVia: SIP/2.0/UDP 192.0.2.100;branch=%b;th=%b\r\n"
        b"From: <sip:a@example.com>;tag=1\r\nTo: <sip:b@example.com>;tag=2\r\n"
        b"Call-ID: c\r\nCSeq: 2 INVITE\r\nContent-Length: 0\r\n\r\n" % (status, BRANCH, token)
    )


def test_token_leaves_the_cache_with_the_final_response_and_stays_readable():
    signer = BranchAndRouteSigner(b"a secret of some length")
    lower_via = b"SIP/2.0/UDP 10.0.0.1;branch=z9hG4bKtheirs"
    texts = [DIRECTION_TO_CALLER, lower_via, b"", b"", *TopologyHidingState().to_fields()]
    token = encrypt_token(signer, BRANCH, texts, True)
    for status, cached in ((180, 1), (200, 0), (200, 0)):  # the last is a retransmission
        assert read_via_token(signer, response(status, token)) is not None
        assert len(signer.decrypted_token_cache) == cached


def test_token_with_other_fields_is_ignored():
    signer = BranchAndRouteSigner(b"a secret of some length")
    token = encrypt_token(signer, BRANCH, [DIRECTION_TO_CALLER, b"too few"], True)
    assert read_via_token(signer, response(200, token)) is None
