"""Tests for topology hiding tokens: encrypted values, rewritten Call-IDs and tags."""

from functools import partial

import pytest

from proxy.core.signing.encryption import decrypt_token, encrypt_token
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import DIRECTION_TO_CALLEE, DIRECTION_TO_CALLER, TopologyHidingState
from proxy.errors import BadMessage
from proxy.features.topology_hiding.b2bua_tags import (
    decode_b2bua_tag,
    decrypt_dialog_ids_in_header,
    encrypt_dialog_ids_in_header,
    encrypt_tag,
    header_changes_to_set_tag,
    to_tag_from_replaces,
)
from proxy.features.topology_hiding.call_ids import create_hiding_state, external_call_id, internal_call_id
from proxy.shm.shards import SHARD_COUNT
from proxy.sip.header_ids import TO
from proxy.sip.message import parse
from proxy.sip.references import split_replaces_value
from proxy.sip.scanner import hash_call_id
from tests.support.calls.bench import request

SIGNER = BranchAndRouteSigner(b"a secret of some length")
OTHER = BranchAndRouteSigner(b"another secret of such a length")
with_prefix = partial(create_hiding_state, SIGNER, b"")


def test_token_decrypts_only_with_same_secret_and_context():
    texts = [b"SIP/2.0/UDP 10.0.0.1:5060;branch=z9hG4bK-1;rport=5060", b"", b"<sip:10.0.0.9;lr>"]
    text = encrypt_token(SIGNER, b"branch", texts, compress=True)
    assert b"10.0.0" not in text
    assert text.replace(b"-", b"").replace(b"_", b"").isalnum()
    assert decrypt_token(SIGNER, b"branch", text, is_compressed=True) == texts
    assert decrypt_token(SIGNER, b"other", text, is_compressed=True) == []
    assert decrypt_token(OTHER, b"branch", text, is_compressed=True) == []
    for at in range(len(text)):
        changed = text[:at] + (b"A" if text[at : at + 1] != b"A" else b"B") + text[at + 1 :]
        # the last character has unused bits
        assert decrypt_token(SIGNER, b"branch", changed, is_compressed=True) in ([], texts)


@pytest.mark.parametrize(
    "text",
    [
        b"SIP/2.0/TLS [2001:db8::1];branch=z9hG4bKa;rport=5061;received=2001:db8::1;S<;k=",
        b"<sip:192.0.2.100;lr;did=1.2.3;k=0123456789abcdef>, <sip:10.0.0.9;transport=tcp;lr>",
        'SIP/2.0/UDP 10.0.0.1;branch=z9hG4bKa;comment="für"'.encode(),
        bytes(range(1, 256)),
    ],
)
def test_token_is_decrypted_by_another_signer_with_same_secret(text):
    for packs in (False, True):
        other_signer = BranchAndRouteSigner(b"a secret of some length")
        token = encrypt_token(SIGNER, b"branch", [text, b""], packs)
        assert decrypt_token(other_signer, b"branch", token, packs) == [text, b""]


@pytest.mark.parametrize("text", [b"", b"A", b"====", b"\xff\xfe", b"not sealed by anybody"])
def test_invalid_token_decrypts_to_nothing(text):
    assert decrypt_token(SIGNER, b"", text) == []


def test_rewritten_call_id_maps_to_same_worker():
    for number in range(300):
        own = b"%d-1a2b3c@192.168.1.%d" % (number * 7919, number % 256)
        rewritten = external_call_id(SIGNER, with_prefix(b"PBX"), own, b"tag")
        assert rewritten.startswith(b"PBX.")
        assert b"192.168" not in rewritten
        assert hash_call_id(rewritten) % SHARD_COUNT == hash_call_id(own) % SHARD_COUNT
        assert internal_call_id(SIGNER, rewritten) == own
        assert internal_call_id(OTHER, rewritten) == rewritten
        assert external_call_id(SIGNER, with_prefix(b"PBX"), own, b"other") != rewritten


def test_call_id_too_long_to_rewrite_is_unchanged():
    assert external_call_id(SIGNER, with_prefix(b"th"), b"x" * 100, b"tag") != b"x" * 100
    long = bytes(range(48, 58)) * 25
    rewritten = external_call_id(SIGNER, with_prefix(b"th"), long, b"tag")
    assert len(rewritten) <= 255
    assert internal_call_id(SIGNER, rewritten) == long
    assert internal_call_id(SIGNER, b"a.b.c@host") == b"a.b.c@host"
    assert external_call_id(SIGNER, with_prefix(b""), long, b"tag") == long


def test_rewritten_call_id_never_exceeds_255_bytes():
    own = b"x" * 150
    rewritten = [external_call_id(SIGNER, with_prefix(b"p." + b"x" * size), own, b"tag") for size in range(31)]
    assert max(map(len, rewritten)) == 255
    assert {internal_call_id(SIGNER, call_id) for call_id in rewritten} == {own}


def test_rewritten_tag_encodes_party_and_dialog_id():
    for did, side in ((b"1", DIRECTION_TO_CALLER), (b"1", DIRECTION_TO_CALLEE), (b"2", DIRECTION_TO_CALLEE)):
        hiding = TopologyHidingState(b"atb", b"", b"<sip:h;lr;did=%b>" % did)
        party = decode_b2bua_tag(SIGNER, encrypt_tag(SIGNER, hiding, side, b"same"))
        assert (party.party, party.dialog_id, party.tag) == (side, did, b"same")
        assert encrypt_tag(SIGNER, hiding, side, b"") == b""


def test_tag_too_long_to_rewrite_is_rejected():
    hiding = TopologyHidingState(b"atb", b"", b"<sip:h;lr;did=1>")
    rewritten = []
    with pytest.raises(BadMessage, match="too long"):
        rewritten.extend(encrypt_tag(SIGNER, hiding, DIRECTION_TO_CALLER, b"x" * size) for size in range(150, 255))
    assert len(rewritten[-1]) == 255


def test_duplicate_tag_parameters_are_both_rewritten():
    lines = ["SIP/2.0 491 Request Pending", "Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1"]
    lines += ["From: <sip:a@b>;tag=1", 'To: "->" <sip:c@d;tag=x>;tag=2;tag=2']
    lines += ["Call-ID: 1", "CSeq: 1 INVITE"]
    message = parse("\r\n".join([*lines, "", ""]).encode())
    changes = header_changes_to_set_tag(message, TO, b"ours")
    assert list(changes.values()) == [b'"->" <sip:c@d;tag=x>;tag=ours;tag=ours']


def test_replaces_parameters_are_case_insensitive():
    """The receiver of a Replaces owns `to-tag` and knows the other party by a rewritten tag."""
    name = b"call;To-Tag=own;FROM-tag=other"
    assert split_replaces_value(name) == (b"call", b"own", b"other")
    assert to_tag_from_replaces(request(headers="Replaces: call;From-Tag=other;To-Tag=own")) == b"own"
    rewritten = encrypt_dialog_ids_in_header(SIGNER, TopologyHidingState(b"atb", b"", b"<sip:h;lr;did=1>"), True, name)
    assert rewritten.startswith(b"call;To-Tag=own;FROM-tag=B2B.")
    assert decrypt_dialog_ids_in_header(SIGNER, rewritten) == name
    external_id = external_call_id(SIGNER, with_prefix(b"th"), b"call", b"other")
    assert encrypt_dialog_ids_in_header(SIGNER, TopologyHidingState(b"at", b"th"), True, name) == name.replace(
        b"call", external_id
    )


def test_cache_of_rewritten_values_is_limited():
    signer, hiding = (
        BranchAndRouteSigner(b"a secret of some length"),
        TopologyHidingState(b"b", server_routes=b"<sip:h;lr;did=1>"),
    )
    for show in (
        partial(encrypt_tag, signer, hiding, DIRECTION_TO_CALLER),
        partial(external_call_id, signer, with_prefix(b"th"), b"x"),
    ):
        signer.encrypted_call_id_and_tag_cache.update(dict.fromkeys(range(20_000)))
        show(b"tag")
        assert len(signer.encrypted_call_id_and_tag_cache) < 20_000
