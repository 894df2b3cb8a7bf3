"""A helper that drives a call through a media relay, message by message."""

from __future__ import annotations

from proxy.dialog.call_detail import build_cdr
from proxy.dialog.decoded import decode
from proxy.features.uac.dialog_requests import InDialogSender
from tests.support.calls.flow import CollectingSweep
from tests.support.calls.scripted_phone import ScriptedPhone
from tests.support.features.fake_media_relay import Stage, port_in, sdp

TYPE = "Content-Type: application/sdp"


class Call:
    """A call from Alice to Bob, optionally forked to further phones."""

    def __init__(self, stage: Stage, offer: str = sdp(4000)) -> None:
        self.stage = stage
        self.engine = stage.engine
        self.alice, self.bob = stage.phone("alice", 1), stage.phone("bob", 2)
        self.offer = offer

    def also_rings(self, name: str, host: int | str) -> ScriptedPhone:
        """Register another phone for Bob's address of record and return it."""
        phone = self.stage.phone(name, host)
        phone.aor = self.bob.aor
        self.stage.send(phone, phone.register(call_id=name))
        return phone

    def begin(self) -> None:
        """Send the initial INVITE."""
        self.ask(self.alice, "INVITE", self.offer, uri=self.bob.aor, outside=True)

    def ask(
        self, who: ScriptedPhone, method: str, body: str = "", uri: str = "", outside: bool = False
    ) -> int:
        """Send a request; return the media port in the forwarded SDP, or 0 if there is none."""
        headers = TYPE if body else ""
        if outside:
            data = who.request(method, uri, headers=headers, body=body)
        else:
            data = who.in_dialog(method, headers=headers, body=body)
        return self.port(self.stage.send(who, data), method)

    def reply(
        self, who: ScriptedPhone, status: int, method: str, body: str = "", **more: str
    ) -> int:
        """Send a response; return the media port in the forwarded SDP, or 0 if there is none."""
        more.setdefault("headers", TYPE if body else "")
        return self.port(self.stage.send(who, who.reply(status, method, body=body, **more)), method)

    def port(self, sent: list, method: str) -> int:
        found = [port_in(one.message) for one in sent if one.message.cseq_method == method]
        return max(found, default=0)

    def ack(self) -> None:
        self.stage.send(self.alice, self.alice.ack(self.alice.final_response()))

    def set_up(self) -> None:
        """Set up the call through the ACK, and assert that the media relay saw offer and answer."""
        self.begin()
        self.reply(self.bob, 200, "INVITE", sdp(5000))
        self.ack()
        assert self.engine.pop_commands() == ["offer alice2 4000", "answer alice2 bob 5000"]

    def transfer(self, by: ScriptedPhone, *takers: tuple[ScriptedPhone, int]) -> None:
        """Send a REFER to Carol from `by`; then each of `takers` answers with its media port."""
        self.stage.send(by, by.in_dialog("REFER", headers="Refer-To: <sip:carol@example.com>"))
        self.stage.wait(0)
        for who, port in takers:
            self.reply(who, 200, "INVITE", sdp(port))
            self.stage.wait(0)

    def sweep(self, seconds: float = 5.0) -> None:
        """Advance time and run the timekeeper's sweep, letting the worker handle what is due."""
        self.stage.wait(seconds)
        tracker = self.stage.world.worker.dialog_tracker
        sweep = CollectingSweep(tracker)
        sweep.process_due_dialogs()
        for key in sweep.due_keys:
            InDialogSender(self.stage.world.worker, tracker).run_pending_dialog_actions(key)

    def ended(self) -> dict:
        """Hang up from the caller and return the CDR."""
        self.ask(self.alice, "BYE")
        self.reply(self.bob, 200, "BYE")
        self.sweep()
        rows = self.stage.world.dialog_table.scan(0, 1000)[0]
        return build_cdr(decode(*rows[0]))
