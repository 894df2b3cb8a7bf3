"""A test node with gateways, and the messages of calls through them."""

from __future__ import annotations

from pathlib import Path

from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.sip.digest_client import parse_challenge
from proxy.sip.header_ids import CONTACT, FROM, RECORD_ROUTE, TO
from proxy.sip.headers import parse_contacts
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit

TRUNK = {
    "trunk": {
        "order": "listed",
        "members": {
            "north": {"uri": "sip:192.0.2.50", "username": "Us", "password": "secret"},
            "south": {"uri": "sip:192.0.2.51"},
        },
    }
}
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.gateway:
        request.record_route()
        request.relay(request.lookup())
    else:
        request.record_route()
        await request.relay_to("trunk")
"""


def challenge(nonce: str = "n1", more: str = "", realm: str = "north") -> dict[str, str]:
    return {"Proxy-Authenticate": f'Digest realm="{realm}", nonce="{nonce}", qop="auth"{more}'}


def trunk_kit(tmp_path: Path, policy: str = POLICY) -> PolicyKit:
    script = tmp_path / "routing.py"
    script.write_text(policy)
    return PolicyKit(script, gateways=TRUNK)


def requests(sent: list[Sent], method: str = "INVITE") -> list[Sent]:
    return [datagram for datagram in sent if datagram.line.startswith(method + " ")]


def responses(sent: list[Sent]) -> list[Sent]:
    return [datagram for datagram in sent if not datagram.message.is_request]


def call(kit: PolicyKit) -> Sent:
    (invite,) = requests(kit.request("INVITE", "sip:+4930@example.com"))
    return invite


def answered_call(kit: PolicyKit) -> Sent:
    """Set up a call that the gateway answers without a challenge; return the caller's 200."""
    (answer,) = responses(kit.answer(call(kit), 200))
    kit.follow_up(answer, "ACK")
    return answer


def digest_params(sent: Sent) -> dict[bytes, bytes]:
    return parse_challenge((sent.header("Proxy-Authorization") or "").encode())


def calls_on(kit: PolicyKit, name: str) -> int:
    tracker = kit.world.worker.dialog_tracker
    assert tracker is not None
    return tracker.store.profiles.count_dialogs(GATEWAY_CALLS_PROFILE, name.encode(), kit.world.worker.wall)


def callee_sends(kit: PolicyKit, invite: Sent, method: str, cseq: int, more: str = "") -> list[Sent]:
    """Send an in-dialog request from the callee and return what the proxy sends."""
    message = invite.message
    target = parse_contacts(message.headers(CONTACT))[0].uri.decode()
    routes = "".join(f"Route: {value.decode()}\n" for value in message.values(RECORD_ROUTE))
    source = invite.to.hostport.decode()
    text = (
        f"{method} {target} SIP/2.0\n"
        f"Via: SIP/2.0/UDP {source};branch=z9hG4bK-callee-{cseq};rport\n"
        f"Max-Forwards: 70\n{routes}"
        f"From: {(message.header(TO) or b'').decode()};tag={kit._callee_to_tag(message, invite.to)}\n"
        f"To: {(message.header(FROM) or b'').decode()}\nCall-ID: {message.call_id.decode()}\n"
        f"CSeq: {cseq} {method}\n{more}Content-Length: 0\n"
    )
    return kit.receive(text, source=source)
