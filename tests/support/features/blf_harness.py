"""A simulated office without sockets: phones that call each other and have BLF keys."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, ClassVar

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.blf.call_index import TenantCallIndex
from proxy.features.blf.notify import NotifySender
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.registrar.expire import expiry_cutoffs_without_cluster
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.table_ids import DIALOGS_TABLE_ID, LOCATION_TABLE_ID, SUBSCRIPTIONS_TABLE_ID
from proxy.sip.header_ids import CONTACT, EVENT, SUBSCRIPTION_STATE
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.notifier import Notifier
from proxy.subscriptions.subscriptions import watched_aor
from sipherd.testing.tables import without_descriptor
from tests.support.calls.world import Sent, World, address
from workers.settings.storage import DialogSettings

STATE = re.compile(rb"<state>(\w+)</state>")
PRESENCE = re.compile(r"<basic>(\w+)</basic>|<note>([^<]+)</note>")
VERSION = re.compile(rb' version="(\d+)"')


class DeskPhone(ScriptedPhone):
    """A phone with BLF keys that is as strict as real desk phones.

    It responds to each NOTIFY. It fails the test on a CSeq or version lower than the last (Polycom
    ignores those) and on a body without `<dialog>` (Yealink and Aastra cannot handle that).
    """

    def __init__(self, name: str, at: str) -> None:
        super().__init__(name, address(at))
        self.blf_states: dict[str, str] = {}
        self.last_notify: dict[bytes, tuple[int, int]] = {}
        self.subscriptions: dict[str, Message] = {}  # the 200 to the SUBSCRIBE, by watched user
        self.status = 200  # response status for a NOTIFY; 0 means no response
        self.notified: list[Message] = []

    def notify(self, message: Message) -> None:
        if (message.header(EVENT) or b"").startswith(b"presence"):
            assert b"<presence " in message.body
            matches = PRESENCE.findall(message.body.decode())
            self.blf_states[user_in(message.from_uri)] = ", ".join(map("".join, matches))
            return
        body = message.body
        states, version = STATE.findall(body), VERSION.search(body)
        assert len(states) == 1, "a NOTIFY always has exactly one <dialog>"
        assert version is not None
        assert message.header(EVENT) == b"dialog"
        sequence, last = ((message.cseq, int(version[1])), self.last_notify.get(message.call_id, (0, 0)))
        assert sequence >= last, "a phone would ignore this out-of-order NOTIFY"
        if sequence == last:  # retransmission
            return
        self.last_notify[message.call_id] = sequence
        self.notified.append(message)
        user = user_in(message.from_uri)
        is_terminated = (message.header(SUBSCRIPTION_STATE) or b"").startswith(b"terminated")
        self.blf_states[user] = "off" if is_terminated else states[0].decode()


def user_in(uri: bytes) -> str:
    """Return the user part of a URI."""
    return uri.decode().removeprefix("sip:").partition("@")[0]


class Harness:
    """One node with the default policy, and a notifier process that the test steps manually."""

    last: ClassVar[Harness | None] = None  # the most recently created instance

    def __init__(self, directory: Path, *names: str, shows_callers: bool = False, **options: Any) -> None:
        Harness.last = self
        self.shows_callers = shows_callers
        options.setdefault("dialogs", DialogSettings(enabled=True, capacity=100))
        self.world = World(directory, **options)
        self.phones = {name: DeskPhone(name, f"192.0.2.{n}:5060") for n, name in enumerate(names, 1)}
        for phone in self.phones.values():
            self.send(phone, phone.register())
        ring = without_descriptor(ChangeLogRingBuffer.create(None, 4_096))
        self.world.dialog_table.enable_change_log(ring, DIALOGS_TABLE_ID)
        self.world.subscription_table.enable_change_log(ring, SUBSCRIPTIONS_TABLE_ID)
        self.world.location.enable_change_log(ring, LOCATION_TABLE_ID)
        self.reader = TableChangeLogReader(ring)
        self.start_notifier()

    def start_notifier(self) -> None:
        """Start a new notifier with empty state."""
        worker = self.world.worker
        assert worker.dialog_tracker is not None
        domains = worker.registrar.rules.domains
        calls = TenantCallIndex(self.world.dialog_table, self.world.location, domains)
        cutoffs = lambda wall: expiry_cutoffs_without_cluster(1, wall)  # noqa: E731
        self.is_active, self.is_worker_running = True, True
        self.notify_sender = NotifySender(worker, worker.dialog_tracker.subscriptions)
        callbacks = (lambda _: self.is_active, self.send_notify, self.probe_dialog, cutoffs)
        self.notifier = Notifier(
            worker.dialog_tracker.subscriptions, calls, *callbacks, shows_callers=self.shows_callers
        )
        for key, payload in self.world.dialog_table.scan(0, 1_000)[0]:
            self.notifier.on_call_change(calls.update_call(key, payload), self.world.now)
        for key, _ in self.world.subscription_table.scan(0, 1_000)[0]:
            self.notifier.schedule_update_for_watched_user(watched_aor(key), self.world.now, worker.wall)

    def send_notify(self, notification: Notification) -> bool:
        if self.is_worker_running:
            self.notify_sender.send_or_queue_notify(notification.encode())
        return self.is_worker_running

    def probe_dialog(self, key: bytes) -> bool:
        worker = self.world.worker
        assert worker.dialog_tracker is not None
        if self.is_worker_running:
            InDialogSender(worker, worker.dialog_tracker).probe_dialog(key)
        return self.is_worker_running

    def send(self, phone: ScriptedPhone, data: bytes) -> list[Message]:
        """Send a datagram from `phone` and return the messages that it receives as a result."""
        before = len(phone.received)
        self.deliver(self.world.deliver(data, phone.at))
        return phone.received[before:]

    def deliver(self, sent: list[Sent]) -> None:
        for datagram in sent:
            for phone in self.phones.values():
                if phone.at == datagram.to:
                    phone.received.append(datagram.message)
                    if datagram.message.method == "NOTIFY" and datagram.message.is_request:
                        phone.notify(datagram.message)
                        if phone.status:
                            self.send(phone, phone.reply(phone.status, "NOTIFY"))

    def advance(self, seconds: float = 0.0) -> None:
        """Advance time by `seconds` while running the notifier's loop."""
        step = 0.1 if seconds <= 2 else 0.5
        for _ in range(max(1, round(seconds / step))):
            self.deliver(self.world.wait(min(step, seconds)))
            now = self.world.now
            for change in self.reader.read_next_changes(1_000, round(now * 1_000)):
                if change.table == DIALOGS_TABLE_ID:
                    payload = self.world.dialog_table.read(change.key)
                    self.notifier.on_call_change(self.notifier.calls_by_user.update_call(change.key, payload), now)
                elif change.table == LOCATION_TABLE_ID:
                    self.notifier.on_registration_change(change.key, now, self.world.worker.wall)
                else:
                    self.notifier.on_subscription_change(watched_aor(change.key), now)
            self.notifier.tick(now, self.world.worker.wall_ms)
            self.deliver(self.world.collect_sent_messages())

    def subscribe(
        self, watcher: str, user: str, expires: int = 1_800, event: str = "dialog", **options: str
    ) -> Message:
        """Subscribe to `user`, or refresh the subscription, and return the response."""
        phone = self.phones[watcher]
        lines = f"Event: {event}|Expires: {expires}|{options.pop('headers', '')}"
        subscription = phone.subscriptions.get(user)
        uri = f"sip:{user}@example.com"
        if subscription is not None:
            uri = parse_contacts(subscription.headers(CONTACT))[0].uri.decode()
            options |= {
                "from": f"<{phone.aor}>;tag={subscription.from_tag.decode()}",
                "to": f"<sip:{user}@example.com>;tag={subscription.to_tag.decode()}",
                "call_id": subscription.call_id.decode(),
            }
        response = self.send(phone, phone.request("SUBSCRIBE", uri, headers=lines, **options))[-1]
        if response.status == 200:
            phone.subscriptions[user] = response
        return response
