"""The refresh of an MWI subscription cannot name another mailbox, and a quality report counts for its sender."""

import re

import pytest

from tests.access.careless_policy import (
    ALICE,
    ALICES_PHONE,
    BOB,
    CARRIER,
    VOICEMAIL,
    aor,
    make_kit,
    send_as_alice,
)

POLICY = """
if request.method == "INVITE":
  request.relay(request.lookup())
elif user := await request.authorize():
  request.change_uri(user=user.name)
  request.change_to(user=user.name)
  await request.relay_to("voicemail")
"""
EVENT = {"Event": "message-summary"}


def refresh(kit, dialog, routes, uri=f"sip:{VOICEMAIL}", mailbox=ALICE):
    lines = [f"SUBSCRIBE {uri} SIP/2.0", f"Via: SIP/2.0/UDP {ALICES_PHONE};branch=z9hG4bK-again", f"Route: {routes}"]
    lines += [
        f"From: <{aor(mailbox)}>;tag={dialog.from_tag.decode()}",
        f"To: <{aor(mailbox)}>;tag={dialog.to_tag.decode()}",
    ]
    lines += [f"Call-ID: {dialog.call_id.decode()}", "CSeq: 900 SUBSCRIBE", "Event: message-summary", "Max-Forwards: 9"]
    return kit.receive("\n".join(lines), source=ALICES_PHONE)[-1]


def subscribe(kit):
    return kit.answer(send_as_alice(kit, aor(ALICE), EVENT, method="SUBSCRIBE")[-1], 200)[-1]


@pytest.mark.parametrize("mailbox", [ALICE, BOB])
@pytest.mark.parametrize("user", ["", f"{ALICE}@", f"{BOB}@"])
def test_refresh_names_the_mailbox_of_the_subscription(tmp_path, user, mailbox):
    kit = make_kit(tmp_path, POLICY)
    accepted = subscribe(kit)
    sent = refresh(kit, accepted.message, accepted.header("Record-Route"), f"sip:{user}{VOICEMAIL}", mailbox)
    assert (sent.destination, sent.message.to_uri.decode()) == (VOICEMAIL, aor(ALICE))
    assert BOB.encode() not in sent.data
    assert kit.answer(sent, 200)[-1].message.to_uri.decode() == aor(mailbox)


def test_route_set_from_a_notify_serves_too(tmp_path):
    kit = make_kit(tmp_path, POLICY)
    accepted = subscribe(kit)
    lines = [f"NOTIFY sip:{ALICE}@{ALICES_PHONE} SIP/2.0", f"Via: SIP/2.0/UDP {VOICEMAIL};branch=z9hG4bK-notify"]
    lines += [
        f"Route: {accepted.header('Record-Route')}",
        f"From: {accepted.header('To')}",
        f"To: {accepted.header('From')}",
    ]
    lines += [f"Call-ID: {accepted.header('Call-ID')}", "CSeq: 1 NOTIFY", "Event: message-summary", "Max-Forwards: 9"]
    notify = kit.receive("\n".join(lines), source=VOICEMAIL)[-1]
    assert refresh(kit, accepted.message, notify.header("Record-Route")).destination == VOICEMAIL


@pytest.mark.parametrize("forgery", ["token removed", "another server", "route of a call"])
def test_refresh_without_its_token_gets_481(tmp_path, forgery):
    kit = make_kit(tmp_path, POLICY)
    is_call = forgery == "route of a call"
    accepted = kit.answer(send_as_alice(kit, aor(BOB))[-1], 200)[-1] if is_call else subscribe(kit)
    routes = accepted.header("Record-Route")
    routes = re.sub(";callee-mailbox=[^;]*", "", routes) if forgery == "token removed" else routes
    sent = refresh(
        kit, accepted.message, routes, f"sip:{BOB}@{CARRIER if forgery == 'another server' else VOICEMAIL}", BOB
    )
    assert sent.line[:3] in ("481", "403")
