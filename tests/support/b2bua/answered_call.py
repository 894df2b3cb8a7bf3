"""An answered outbound call in which a REFER can be sent."""

from __future__ import annotations

from typing import Any

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit

EXTERNAL_URI = "sip:4930123@198.51.100.7"


class Call:
    """An answered call from Alice to an external number."""

    def __init__(self, from_address: str = "alice@example.com", **options: Any) -> None:
        users = {"alice": "secret", "bob": "hidden"}
        self.kit = PolicyKit(users=users, profiles=["caller"], **options)
        self.kit.register("sip:carol@example.com", "sip:carol@192.0.2.3:5060")
        *_, self.invite = self.kit.request("INVITE", EXTERNAL_URI, password="secret")
        (self.answer,) = self.kit.answer(self.invite, 200)
        self.kit.follow_up(self.answer, "ACK")
        self.alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
        self.carrier = ScriptedPhone("4930123", address("198.51.100.7:5060"))
        for phone in (self.alice, self.carrier):
            phone.enter_dialog(self.answer.message, caller=phone is self.alice)
        self.carrier.peer = self.alice.contact
        # the From address that Alice uses in this dialog
        self.alice.local = self.alice.local.replace("alice@example.com", from_address)

    def refer(self, to: str, cseq: int, credentials: str = "", by_callee: bool = False) -> list[Sent]:
        """Send an in-dialog REFER and return what the proxy sends."""
        phone = self.carrier if by_callee else self.alice
        lines = f"Refer-To: <{to}>|{credentials}"
        refer = phone.in_dialog("REFER", headers=lines, cseq=str(cseq))
        return self.kit.receive(refer, source=phone.address)

    def trust_callee(self) -> Call:
        """Put the callee into the `address` table, so that it may send a REFER."""
        self.kit.add_address(1, "198.51.100.7")
        return self

    def records(self) -> list[DialogRecord]:
        """Return the dialog records in order of creation."""
        rows = self.kit.world.dialog_table.scan(0, 100)[0]
        return sorted((decode_dialog_record(*row) for row in rows), key=lambda record: record.dialog_id_serial_number)
