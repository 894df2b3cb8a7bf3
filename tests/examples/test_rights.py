"""Checks the rules of the default policy in SECURITY.md. tests/access covers the table that applies to every policy."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

import pytest

from proxy.dialog.states import EndReason
from proxy.features.uac.dialog_requests import InDialogSender
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.transcript import EXAMPLES

ROOT = EXAMPLES.parents[1]
BOB, BOBS_PHONE = "sip:bob@example.com", "192.0.2.2:5060"
CAROL, CAROLS_PHONE = "sip:carol@example.com", "192.0.2.3:5060"
SENDERS = {
    "Unauthenticated callers": ("sip:eve@example.net", "198.51.100.9:5060", ""),
    "Users of another domain": ("sip:dave@other.example", "198.51.100.8:5060", "secret"),
    "Users of the same domain": ("sip:alice@example.com", "198.51.100.1:5060", "wonderland"),
    "Trusted addresses": ("sip:+4930@carrier.example", "203.0.113.50:5060", ""),
}


def cells() -> Iterator[tuple[str, str, str]]:
    """Yield (action, sender, "yes" or "no") for each cell of the table."""
    text = (ROOT / "SECURITY.md").read_text()
    table = text.partition("These are the rules of the default policy:")[2].partition("\n## ")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in re.findall(r"^\|.*", table, re.M)]
    for action, *verdicts in rows[2:]:
        yield from ((action, sender, verdict) for sender, verdict in zip(rows[0][1:], verdicts, strict=True))


class Harness:
    """A server with the shipped policy that gets requests from one kind of sender."""

    def __init__(self, sender: str, domains: tuple[str, ...] = ("example.com", "other.example")) -> None:
        self.kit = PolicyKit(
            EXAMPLES.parent / "routing.py",
            domains=domains,
            users={"alice": "wonderland", "dave": "secret", "carol": "pw"},
            profiles=[],
        )
        self.kit.add_address(1, "203.0.113.50")
        self.kit.register(BOB, f"sip:bob@{BOBS_PHONE}")
        self.sender = sender

    def request(self, method: str, uri: str, to: str = "", **headers: str) -> list[Sent]:
        caller, source, password = SENDERS[self.sender]
        header_values = {name.replace("_", "-"): value for name, value in headers.items()}
        return self.kit.request(
            method, uri, caller=caller, to=to, source=source, headers=header_values, password=password
        )

    def reaches_bob(self, method: str, **headers: str) -> list[Sent]:
        sent = self.request(method, BOB, **headers)
        return [
            datagram for datagram in sent if datagram.line.startswith(method) and str(datagram).startswith(BOBS_PHONE)
        ]

    def start_third_party_call(self) -> Sent:
        """Start a call from Carol to Bob and return the forwarded INVITE."""
        self.kit.register(CAROL, f"sip:carol@{CAROLS_PHONE}")
        call = {"caller": CAROL, "source": CAROLS_PHONE, "password": "pw"}
        return self.kit.request("INVITE", BOB, **call)[-1]


def call(harness: Harness) -> bool:
    return bool(harness.reaches_bob("INVITE")) and bool(harness.reaches_bob("MESSAGE"))


def call_external_number(harness: Harness) -> bool:
    return any(datagram.line.startswith("INVITE") for datagram in harness.request("INVITE", "sip:x@192.0.2.99"))


def register(harness: Harness) -> bool:
    caller, source, _ = SENDERS[harness.sender]
    domain = caller.partition("@")[2]
    sent = harness.request("REGISTER", f"sip:{domain}", to=caller, Contact=f"<sip:me@{source}>")
    return sent[-1].message.status == 200


def force_auto_answer(harness: Harness) -> bool:
    (invite,) = harness.reaches_bob(
        "INVITE",
        Call_Info="<sip:x>;answer-after=0, <http://example.com/a.png>;purpose=icon",
        Alert_Info="<http://example.com>;info=alert-autoanswer",
        Answer_Mode="Auto",
    )
    left = [invite.message.named(name) for name in (b"Call-Info", b"Alert-Info", b"Answer-Mode")]
    assert b"purpose=icon" in left[0][0], "Call-Info with an icon is kept"
    forwarded = [b"answer" in b"".join(left[0]), bool(left[1]), bool(left[2])]
    assert len(set(forwarded)) == 1
    return forwarded[0]


def restart(harness: Harness) -> bool:
    return bool(harness.reaches_bob("NOTIFY", Event="check-sync;reboot=true"))


def send_refer(harness: Harness) -> bool:
    return bool(harness.reaches_bob("REFER", Refer_To="<sip:0900123@example.com>"))


def end(harness: Harness) -> bool:
    """Try to end a call knowing its Call-ID and tags, but not the server's signed Route."""
    kit, invite = harness.kit, harness.start_third_party_call()
    verdict = kit.answer(invite, 200)[-1].message
    if harness.sender == "Operators":  # dlg_end_dlg makes the call's worker do this
        tracker = kit.world.worker.dialog_tracker
        ((key, _),) = tracker.store.table.scan(0, 100)[0]
        own_requests = InDialogSender(kit.world.worker, tracker)
        own_requests.end_call(tracker.get_dialog(key), EndReason.MI_TERMINATION)
        return len(kit.world.collect_sent_messages()) == 2
    text = f"""
        BYE sip:bob@{BOBS_PHONE} SIP/2.0
        Via: SIP/2.0/UDP {SENDERS[harness.sender][1]};branch=z9hG4bKx
        Route: <sip:192.0.2.100:5060;lr>
        From: <{CAROL}>;tag={verdict.from_tag.decode()}
        To: <{BOB}>;tag={verdict.to_tag.decode()}
        Call-ID: {verdict.call_id.decode()}
        CSeq: 9 BYE
        Max-Forwards: 70
        """
    sent = kit.receive(text, source=SENDERS[harness.sender][1])
    return any(datagram.line.startswith("BYE") for datagram in sent)


ACTIONS: dict[str, Callable[[Harness], bool]] = {
    "Register their own phone": register,
    "Call a user or send a MESSAGE": call,
    "Call external destinations": call_external_number,
    "End other users' calls": end,
}


@pytest.mark.parametrize(("action", "sender", "verdict"), [cell for cell in cells() if cell[2] != "–"])
def test_policy_matches_permission_table_cell(action, sender, verdict):
    assert verdict in ("yes", "no")
    assert ACTIONS[action](Harness(sender)) == (verdict == "yes")


@pytest.mark.parametrize("command", [force_auto_answer, restart, send_refer])
@pytest.mark.parametrize("sender", ["Unauthenticated callers", "Users of the same domain", "Trusted addresses"])
def test_policy_of_a_single_tenant_denies_commands_of_unauthenticated_callers(command, sender):
    assert command(Harness(sender, ("example.com",))) == (sender != "Unauthenticated callers")


def test_every_action_is_in_the_table():
    assert {action for action, _, _ in cells()} == set(ACTIONS)
