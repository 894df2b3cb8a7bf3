"""Tests that Via branches are deterministic across workers and cannot be forged."""

import pytest

from proxy.constants import OWN_VIA_BRANCH_LENGTH
from proxy.core.signing.encryption import encrypt_token
from proxy.core.signing.flow_token import CALLEE_FLOW_TOKEN_PARAM, CALLER_FLOW_TOKEN_PARAM, build_flow_token
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.core.signing.siphash import siphash
from proxy.dialog.feature_state.topology_hiding import DIRECTION_TO_CALLER, TopologyHidingState
from proxy.features.auth.nonce import DigestNonceIssuer
from proxy.features.topology_hiding.b2bua_tags import encrypt_tag
from proxy.features.topology_hiding.call_ids import external_call_id
from proxy.sip.message import Message, parse

KEY0, KEY1 = 0x0706050403020100, 0x0F0E0D0C0B0A0908
# Aumasson and Bernstein, "SipHash", appendix A, and the reference implementation's first vectors
VECTORS = {8: 0x93F5F5799A932462, 15: 0xA129CA6149BE45E5, 16: 0x3F2ACC7F57C29BDB, 63: 0x958A324CEB064572}

HOST = b"192.0.2.1"


@pytest.mark.parametrize("size", VECTORS)
def test_siphash_vectors(size):
    message = bytes(range(size))
    number = int.from_bytes(message[:8], "little")
    assert siphash(KEY0, KEY1, number, message[8:]) == VECTORS[size]


def invite(branch: str = "z9hG4bKa", call_id: str = "c1", cseq: int = 1) -> Message:
    return parse(
        f"INVITE sip:bob@example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch={branch}\r\n"
        f"From: <sip:alice@example.com>;tag=a\r\nTo: <sip:bob@example.com>\r\n"
        f"Call-ID: {call_id}\r\nCSeq: {cseq} INVITE\r\nMax-Forwards: 70\r\n"
        "Content-Length: 0\r\n\r\n".encode()
    )


def response(branch: bytes, below: str = "z9hG4bKa", call_id: str = "c1", cseq: int = 1) -> Message:
    return parse(
        b"SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP 192.0.2.100;branch=" + branch + b"\r\n"
        b"Via: SIP/2.0/UDP 192.0.2.1;branch=" + below.encode() + b"\r\n"
        b"From: <sip:alice@example.com>;tag=a\r\nTo: <sip:bob@example.com>;tag=b\r\n"
        b"Call-ID: " + call_id.encode() + b"\r\nCSeq: %d INVITE\r\n" % cseq + b"\r\n"
    )


def branch_of(
    signer: BranchAndRouteSigner, request: Message, target: bytes = b"sip:bob@192.0.2.2", origin: bytes = HOST
) -> bytes:
    loop = signer.loop_hash(request, request.request_uri, b"")
    return signer.make_via_branch(request, origin, loop, signer.hash_target_for_via_branch(target, b"", b"", 0))


def test_same_request_gets_same_branch_from_any_worker():
    one, other = (BranchAndRouteSigner(b"a secret of the cluster"), BranchAndRouteSigner(b"a secret of the cluster"))
    assert branch_of(one, invite()) == branch_of(other, invite())
    assert len(branch_of(one, invite())) == OWN_VIA_BRANCH_LENGTH


def test_loop_hash_covers_all_routing_inputs():
    """RFC 5393 §4.2.1."""
    signer = BranchAndRouteSigner(b"a secret of the cluster")
    requests = [
        (invite(), b"sip:bob@a", b""),
        (invite(), b"sip:bob@b", b""),
        (invite(), b"sip:bob@a", b"<sip:p1;lr>"),
        (invite(), b"sip:bob@a", b"<sip:p2;lr>"),
        (invite(cseq=2), b"sip:bob@a", b""),
        (invite(call_id="c2"), b"sip:bob@a", b""),
    ]
    assert len({signer.loop_hash(*request) for request in requests}) == len(requests)


def test_another_request_target_or_secret_gets_another_branch():
    signer = BranchAndRouteSigner(b"a secret of the cluster")
    branches = {
        branch_of(signer, invite()),
        branch_of(signer, invite(branch="z9hG4bKb")),
        branch_of(signer, invite(call_id="c2")),
        branch_of(signer, invite(cseq=2)),
        branch_of(signer, invite(), b"sip:bob@192.0.2.3"),
        branch_of(signer, invite(), origin=b"192.0.2.9"),
        branch_of(BranchAndRouteSigner(b"another secret, as long"), invite()),
    }
    assert len(branches) == 7


def test_only_our_own_responses_are_recognised():
    signer = BranchAndRouteSigner(b"a secret of the cluster")
    branch = branch_of(signer, invite())
    assert signer.verify_via_branch(branch, b"z9hG4bKa", HOST, response(branch))
    assert not signer.verify_via_branch(branch, b"z9hG4bKa", b"192.0.2.9", response(branch))
    assert not signer.verify_via_branch(branch, b"z9hG4bKb", HOST, response(branch, below="z9hG4bKb"))
    assert not signer.verify_via_branch(branch, b"z9hG4bKa", HOST, response(branch, call_id="c2"))
    assert not signer.verify_via_branch(branch, b"z9hG4bKa", HOST, response(branch, cseq=2))
    forged = branch[:-1] + (b"0" if branch[-1:] != b"0" else b"1")
    assert not signer.verify_via_branch(forged, b"z9hG4bKa", HOST, response(forged))
    for malformed in (b"z9hG4bK", branch[:-16] + b"-" + branch[-15:], branch[:-1] + b"x"):
        assert not signer.verify_via_branch(malformed, b"z9hG4bKa", HOST, response(malformed))


def test_signed_fields_have_unambiguous_boundaries():
    signer = BranchAndRouteSigner(b"a secret of the cluster")
    cookies = {signer.sign_record_route(*texts) for texts in (
        (b"c1", b"a"), (b"c", b"1a"), (b"c1a", b""), (b"c1", b"", b"a"), (b"c1", b"a", b"1"),
        (b"c1\0", b"a"), (b"c1", b"\0a"),
    )}  # fmt: skip
    assert len(cookies) == 7
    target_hashes = {
        signer.hash_target_for_via_branch(b"sip:a", b"", b"", 0),
        signer.hash_target_for_via_branch(b"sip:a", b"", b"", 1),
        signer.hash_target_for_via_branch(b"sip:a", b"b", b"", 0),
        signer.hash_target_for_via_branch(b"sip:a", b"", b"b", 0),
        signer.hash_target_for_via_branch(b"sip:ab", b"", b"", 0),
    }
    assert len(target_hashes) == 5


# A nonce's serial number is arbitrary; releases must agree on its layout and its MAC.
RELEASED_NONCE = b"018bcfe56800000786c1ae8d34f79f39b4bd3fa5aa42"
SIGNED_SAMPLES = {
    "branch": b"z9hG4bK84bbeb6e838dfe2dbec667eea43f313b",
    "hashes": (226617338, 14336438),
    "cookies": [b"d2a35839597cf5d2", b"f0b1069e78867945"],
    "tags": [b"6635e09e62d55456", b"6635e09e62d55456", b"9f4f52be909e7520"],
    "own": b"z9hG4bK203cc59c38e10b8b",
    "nonce issued at": 1_700_000_000_000,
    "twin": 6880875090854050472,
    "flow": b";callee=203.0.113.8:5062~transport+tcp~flow+1f~f615ee7717da5de1",
    "name": b";caller=203.0.113.8:5062~transport+tcp~flow+1f~79165fe4d4effd23",
    "texts": b"KXQnCTcIu05dMXk4s0cFYeOzNk3BYA",
    "call": b"PBX.Xrer0MArB7W3bvWYbrVeAGp3igAGN",
    "other side": b"B2B.F8lUSNT8tGw2WIEgV5p5",
}
AES_SIV_SAMPLES = {
    "texts": b"ZjFiNuskg1SLB4eHPy7XuWhJrQ1N1gUIYfjS0BD6",
    "call": b"PBX.EWYWmgqHMfBDNtyErqX1wbG_BI31ZTGmH5NjANT",
    "other side": b"B2B.pWO1MGgTrUoBvNUrUzYtYg6BcfQrSSU",
}


def signed_samples(has_aes_siv: bool) -> dict[str, object]:
    """Return one sample of every signed value, computed with a fixed secret."""
    signer, call = BranchAndRouteSigner(b"a secret of the cluster"), b"c1"
    others = [parse(invite().data.replace(b"INVITE", method)) for method in (b"ACK", b"REGISTER")]
    nonces = DigestNonceIssuer(b"a secret of the cluster", 1, lifetime_ms=1, binds_nonce_to_source=True, node_id=7)
    signer.issues_released_tokens = not has_aes_siv
    hiding = TopologyHidingState(b"atb3" if has_aes_siv else b"tb3", b"PBX", b"<sip:h;lr;did=1.2>")
    reach = b"203.0.113.8:5062;transport=tcp;flow=1f"
    loop, target = signer.loop_hash(invite(), b"sip:b@h", b"<sip:p;lr>"), (b"a", b"b", b"c", 1)
    return {
        "branch": branch_of(signer, invite()),
        "hashes": (loop, signer.hash_target_for_via_branch(*target)),
        "cookies": [signer.sign_record_route(call, b"a", did) for did in (b"", b"0123456789")],
        "tags": [signer.local_to_tag(message) for message in (invite(), *others)],
        "own": signer.via_branch_for_own_request(b"BYE 1"),
        "nonce issued at": nonces.verified_issue_time_ms(RELEASED_NONCE, b"example.com", 3, HOST),
        "twin": nonces.hash_datagram_and_source(b"REGISTER sip:example.com", b"192.0.2.1:5060"),
        "flow": build_flow_token(signer, CALLEE_FLOW_TOKEN_PARAM, call, b"sip:bob@10.0.0.1:5070;x", reach),
        "name": build_flow_token(signer, CALLER_FLOW_TOKEN_PARAM, call, b"sip:bob@pc.example", reach),
        "texts": encrypt_token(signer, call, [b"SIP/2.0/UDP 10.0.0.1;branch=z9hG4bKa;rport=1", b""], True),
        "call": external_call_id(signer, hiding, call, b"a"),
        "other side": encrypt_tag(signer, hiding, DIRECTION_TO_CALLER, b"a"),
    }


def test_signed_values_are_stable_across_nodes_and_releases():
    """Calls must survive an upgrade and work between nodes of different releases."""
    assert signed_samples(has_aes_siv=False) == SIGNED_SAMPLES
    assert signed_samples(has_aes_siv=True) == SIGNED_SAMPLES | AES_SIV_SAMPLES


def test_short_secret_is_rejected():
    with pytest.raises(ValueError, match="16 bytes"):
        BranchAndRouteSigner(b"x" * 15)
