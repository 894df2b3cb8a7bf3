"""The transition from the token cipher of release 1.4 to AES-SIV."""

import pytest

from proxy.core.signing.encryption import decrypt_token, encrypt_token
from proxy.core.signing.released_tokens import select_token_cipher
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.shm.cipher_switch import (
    NO_TRANSITION,
    ROLLBACK_PERIOD_S,
    begin_transition,
    postpone_switch,
    read_switch_time,
)
from proxy.shm.location_table import LocationTable
from sipherd.testing import PolicyKit
from sipherd.testing.tables import without_descriptor

SECRET, NOW = b"a secret of the cluster", 1_700_000_000
VIA = b"SIP/2.0/TCP 10.0.0.1:5060;branch=z9hG4bKa;rport=1;received=192.0.2.1"
# computed by release 1.4.0: the token, its context and texts, and whether it is compressed
RELEASED_TOKENS = [
    (
        b"-SGghzKFUAo0OhKJOoAxErgzEgrm8UdI9fCs89--JoB3SOnz_N3gkAummC-JerC2oje9yDpKNW7H",
        b"z9hG4bK1",
        [b"n", VIA, b"", b"<sip:h;transport=tcp;lr;did=1.2;k=0f>"],
        True,
    ),
    (b"svV5dqk1e9suWsL66J46ZN_QgldX", b"", [b"1", "sip:für@h".encode()], True),
    (b"s2nhhDr1LwoKRBmk_haAombKQb_b1awX0oMzIIU", b"call", [b"<sip:a@b>", b"<sip:c@d>", b"", b""], False),
    (b"BaeEc1q6QFWpHeIDswVoRHxaJhN1GGCbUvyIadA5zTI", b"a binding", [b"101@example.com", b"0badcafe"], False),
]
POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    request.%s
    request.relay(request.lookup())
"""


@pytest.fixture
def table_file(tmp_path):
    """Return the file of a location table as release 1.4 creates it."""
    return without_descriptor(LocationTable.create(str(tmp_path / "location.table"), 16)).arena


@pytest.mark.parametrize(("token", "context", "texts", "is_compressed"), RELEASED_TOKENS)
def test_tokens_of_the_release_are_read_and_issued_until_the_switch(table_file, token, context, texts, is_compressed):
    signer = BranchAndRouteSigner(SECRET)
    assert decrypt_token(signer, b"other", token, is_compressed) == []
    assert decrypt_token(signer, context, token, is_compressed) == texts
    begin_transition(table_file, NOW)
    select_token_cipher(signer, table_file, NOW + ROLLBACK_PERIOD_S - 1)
    assert encrypt_token(signer, context, texts, is_compressed) == token
    select_token_cipher(signer, table_file, NOW + ROLLBACK_PERIOD_S)
    new_token = encrypt_token(signer, context, texts, is_compressed)
    assert len(new_token) - len(token) in (10, 11)
    assert decrypt_token(BranchAndRouteSigner(SECRET), context, new_token, is_compressed) == texts


@pytest.mark.parametrize(
    ("stored", "is_replacing_release", "expected"),
    [
        (0, False, NOW + ROLLBACK_PERIOD_S),  # an upgrade by restart
        (NO_TRANSITION, False, NO_TRANSITION),
        (NOW - 1, False, NOW - 1),  # a later restart
        (NOW - 1, True, NOW + ROLLBACK_PERIOD_S),  # a second upgrade, after a rollback
        (2 * NOW, True, 2 * NOW),
    ],
)
def test_only_the_release_starts_a_rollback_period(table_file, stored, is_replacing_release, expected):
    postpone_switch(table_file, stored)
    begin_transition(table_file, NOW, is_replacing_release)
    assert read_switch_time(table_file) == expected


@pytest.mark.parametrize("begins_released", [True, False])
@pytest.mark.parametrize("profiles", [None, []])
@pytest.mark.parametrize("statement", ["hide_topology(call_id=True)", "b2bua()"])
def test_call_keeps_its_identifiers_when_the_cipher_changes(tmp_path, statement, profiles, begins_released):
    (tmp_path / "routing.py").write_text(POLICY % statement)
    kit = PolicyKit(tmp_path / "routing.py", profiles=profiles)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    signer = kit.world.worker.branch_and_route_signer
    signer.issues_released_tokens = begins_released
    invite = kit.request("INVITE", "sip:bob@example.com")[-1]
    (ringing,) = kit.answer(invite, 180)
    signer.issues_released_tokens = not begins_released
    signer.encrypted_call_id_and_tag_cache.clear()
    signer.decrypted_token_cache.clear()
    (answer,) = kit.answer(invite, 200)
    assert answer.message.to_tag == ringing.message.to_tag
    for method in ("ACK", "BYE"):
        request = kit.follow_up(answer, method)[-1].message
        assert request.method == method
        assert (request.call_id, request.from_tag) == (invite.message.call_id, invite.message.from_tag)
    growth = len(kit.request("INVITE", "sip:bob@example.com")[-1].message.call_id) - len(invite.message.call_id)
    assert growth in ((10, 11) if begins_released else (-10, -11))
