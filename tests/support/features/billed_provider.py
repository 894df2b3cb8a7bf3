"""The tutorial's provider with a timekeeper, and with carriers that write their own bill."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from fractions import Fraction
from types import SimpleNamespace
from typing import Any

import orjson

from loadtests.phones.wire import SAMPLE_AUDIO_SDP
from loadtests.reliability.ledger.tariffs import Tariff
from proxy.dialog.encoding.header import read_next_check_s
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.spending.totals import list_total_keys
from proxy.shm.history import EventKind
from proxy.sip.header_ids import RECORD_ROUTE
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import credentials
from tests.support.features.provider_kit import ALICE, NAMES, NORTH, PHONES, SOUTH, Provider
from workers.settings.script_tables import TableSettings
from workers.timekeeper.dialog_sweep import DialogExpirySweep

_SDP: Any = {"headers": {"Content-Type": "application/sdp"}, "body": SAMPLE_AUDIO_SDP}


@dataclass
class Call:
    invite: Sent
    answer: Sent
    answered_at: float
    ended_at: float | None = None

    @property
    def carrier(self) -> str:
        return NAMES[self.invite.to.host.decode()]

    @property
    def seconds(self) -> float:
        return self.ended_at - self.answered_at


class BilledProvider(Provider):
    """Its parties accept every in-dialog request. `calls` has those that were answered, by Call-ID."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.calls: dict[str, Call] = {}
        self.cdrs: list[dict] = []
        self.tariffs: dict[str, Tariff] = {}
        self._sweep = _Sweep(self)

    @property
    def table(self):
        return self.world.worker.features[PolicyServices].tables["spent"]

    @property
    def alerts(self) -> list:
        return [event for event in self.world.log.history_events if event.kind == EventKind.SPENDING_ALERT]

    def spent(self, account: str) -> Fraction:
        """Return the cents that count against an account's cap."""
        keys = list_total_keys(account.encode(), self.world.worker.wall)
        return Fraction(sum(self.table.get(key, 0) for key in keys), 10_000)

    def set_tariff(self, carrier: str, tariff: Tariff) -> None:
        """Give a carrier one price for all numbers, and give the server its deck."""
        self.tariffs[carrier] = tariff
        price, fee = (f"{float(cents / 100):.6f}" for cents in (tariff.per_minute, tariff.fee))
        prices = dict.fromkeys("123456789", price)
        self.set_rates(carrier, prices, connection_fee=fee, increments=(tariff.first_s, tariff.then_s))

    def bill(self) -> Counter:
        """Return what the carriers charge for each call that has ended, in cents."""
        calls = {key: call for key, call in self.calls.items() if call.carrier in self.tariffs}
        return Counter({key: self.tariffs[call.carrier].charge(call.seconds) for key, call in calls.items()})

    def connect(self, invite: Sent) -> Call:
        """Answer and acknowledge a call."""
        sent = self.answer(invite, 200, **_SDP)
        answer = next(each for each in sent if each.line.startswith("200"))
        call = self.calls[invite.header("Call-ID")] = Call(invite, answer, self.world.now)
        self.respond(sent + self.follow_up(answer, "ACK"))
        return call

    def transfer(self, call: Call, number: str) -> None:
        """Let Alice transfer the carrier of her call to a number. A carrier that gets the new call answers it."""
        answer, source = call.answer, f"{PHONES[ALICE]}:5060"
        uri = answer.header("Contact").strip("<>")

        def refer(cseq: int, *headers: str) -> list[Sent]:
            lines = [
                f"REFER {uri} SIP/2.0",
                f"Via: SIP/2.0/UDP {source};branch=z9hG4bKrefer{cseq}",
                *(f"Route: {route.decode()}" for route in answer.message.values(RECORD_ROUTE)[::-1]),
                *(f"{name}: {answer.header(name)}" for name in ("From", "To", "Call-ID")),
                f"CSeq: {cseq} REFER",
                f"Refer-To: <sip:{number}@example.com>",
            ]
            return self.receive("\n".join([*lines, *headers]), source=source)

        challenge = refer(101)[-1].message
        sent = refer(102, credentials(challenge, "REFER", uri, ALICE, "secret"))
        self.respond(sent + self.advance(0.1), answers_calls=True)

    def end(self, call: Call) -> None:
        if call.ended_at is None:
            self.respond(self.follow_up(call.answer, "BYE"))

    def talk(self, invite: Sent, seconds: float) -> Call:
        """Answer a call, hang it up after some time unless the server has, and wait for its CDR."""
        call = self.connect(invite)
        self.run(seconds)
        self.end(call)
        self.run(10)
        return call

    def run(self, seconds: float) -> None:
        """Advance the clock, with a sweep in each second that has a due dialog."""
        end = self.world.now + seconds
        while self.world.now < end:
            records = self.world.dialog_table.scan(0, 10_000)[0]
            due_in = min((read_next_check_s(x) - self.world.worker.wall for _, x in records), default=seconds)
            self.respond(self.advance(min(max(due_in, 1), end - self.world.now)))
            self._sweep.process_due_dialogs()
            self.respond(self.world.collect_sent_messages())

    def cdr(self, sent: Sent) -> dict:
        written = [cdr for cdr in self.cdrs if cdr["call_id"] == sent.header("Call-ID")]
        return written[0] if written else super().cdr(sent)

    def respond(self, messages: list[Sent], answers_calls: bool = False) -> None:
        for sent in messages:
            method, call = sent.message.is_request and sent.message.method, self.calls.get(sent.header("Call-ID"))
            if method == "BYE" and call and call.ended_at is None and sent.to == call.invite.to:
                call.ended_at = sent.at
            is_new_call = answers_calls and is_at_carrier(sent) and call is None
            if is_new_call:
                self.calls[sent.header("Call-ID")] = Call(sent, sent, self.world.now)
            if is_new_call or (method == "INVITE" and sent.message.to_tag):
                self.respond(self.answer(sent, 200, **_SDP), answers_calls)
            elif method in ("BYE", "OPTIONS", "NOTIFY"):
                self.respond(self.answer(sent, 200), answers_calls)


def is_at_carrier(sent: Sent) -> bool:
    return sent.line.startswith("INVITE") and sent.to.host.decode() in (NORTH, SOUTH)


class _Sweep(DialogExpirySweep):
    """The timekeeper's sweep, which calls the worker directly and appends the CDRs to a list."""

    def __init__(self, provider: BilledProvider) -> None:
        world = provider.world
        context: Any = SimpleNamespace(
            log=world.log,
            heartbeat_and_yield_cpu=lambda: None,
            inbox_eventfds=[],
            config=SimpleNamespace(tables={"spent": TableSettings()}, node=SimpleNamespace(id=world.node_id)),
            tables=SimpleNamespace(process_table=world.process_table, script_tables={"spent": provider.table.records}),
            process_table_row=2,
        )
        file: Any = SimpleNamespace(open=lambda: None, has_recent_cdr=lambda _: False, append=self._append_cdrs)
        super().__init__(context, world.worker.dialog_tracker, file, ["price"])
        self._provider = provider

    def _append_cdrs(self, lines: list[bytes]) -> bool:
        self._provider.cdrs += map(orjson.loads, lines)
        return True

    def on_ongoing_dialog_timer(self, dialog) -> None:
        self._provider.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
