"""A helper that drives a call through a media relay, message by message."""

from __future__ import annotations

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.features.uac.dialog_requests import InDialogSender
from tests.support.calls.flow import CollectingSweep
from tests.support.features.fake_media_relay import MediaProxy, port_in, sdp

SDP_CONTENT_TYPE = "Content-Type: application/sdp"


class Call:
    """A call from Alice to Bob, optionally forked to further phones."""

    def __init__(self, proxy: MediaProxy, offer: str = sdp(4000)) -> None:
        self.proxy = proxy
        self.relay = proxy.relay
        self.alice, self.bob = proxy.phone("alice", 1), proxy.phone("bob", 2)
        self.offer = offer

    def add_fork_target(self, name: str, host: int | str) -> ScriptedPhone:
        """Register another phone for Bob's address of record and return it."""
        phone = self.proxy.phone(name, host)
        phone.aor = self.bob.aor
        self.proxy.send(phone, phone.register(call_id=name))
        return phone

    def send_invite(self) -> None:
        """Send the initial INVITE."""
        self.request(self.alice, "INVITE", self.offer, uri=self.bob.aor, is_initial=True)

    def request(
        self, phone: ScriptedPhone, method: str, body: str = "", uri: str = "", is_initial: bool = False
    ) -> int:
        """Send a request; return the media port in the forwarded SDP, or 0 if there is none."""
        headers = SDP_CONTENT_TYPE if body else ""
        if is_initial:
            data = phone.request(method, uri, headers=headers, body=body)
        else:
            data = phone.in_dialog(method, headers=headers, body=body)
        return self.forwarded_port(self.proxy.send(phone, data), method)

    def reply(self, phone: ScriptedPhone, status: int, method: str, body: str = "", **more: str) -> int:
        """Send a response; return the media port in the forwarded SDP, or 0 if there is none."""
        more.setdefault("headers", SDP_CONTENT_TYPE if body else "")
        return self.forwarded_port(self.proxy.send(phone, phone.reply(status, method, body=body, **more)), method)

    def forwarded_port(self, sent: list, method: str) -> int:
        ports = [port_in(datagram.message) for datagram in sent if datagram.message.cseq_method == method]
        return max(ports, default=0)

    def ack(self) -> None:
        self.proxy.send(self.alice, self.alice.ack(self.alice.final_response()))

    def set_up(self) -> None:
        """Set up the call through the ACK, and assert that the media relay saw offer and answer."""
        self.send_invite()
        self.reply(self.bob, 200, "INVITE", sdp(5000))
        self.ack()
        assert self.relay.pop_commands() == ["offer alice2 4000", "answer alice2 bob 5000"]

    def transfer(self, transferor: ScriptedPhone, *answers: tuple[ScriptedPhone, int]) -> None:
        """Send a REFER to Carol; then each phone in `answers` responds 200 with its media port."""
        self.proxy.send(transferor, transferor.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>"))
        self.proxy.wait(0)
        for phone, port in answers:
            self.reply(phone, 200, "INVITE", sdp(port))
            self.proxy.wait(0)

    def sweep(self, seconds: float = 5.0) -> None:
        """Advance time and run the timekeeper's sweep, letting the worker handle what is due."""
        self.proxy.wait(seconds)
        tracker = self.proxy.world.worker.dialog_tracker
        sweep = CollectingSweep(tracker)
        sweep.process_due_dialogs()
        for key in sweep.due_keys:
            InDialogSender(self.proxy.world.worker, tracker).send_due_requests_for_dialog(key)

    def hang_up_and_get_cdr(self) -> dict:
        """Hang up from the caller and return the CDR."""
        self.request(self.alice, "BYE")
        self.reply(self.bob, 200, "BYE")
        self.sweep()
        rows = self.proxy.world.dialog_table.scan(0, 1000)[0]
        return build_cdr(decode_dialog_record(*rows[0]))
