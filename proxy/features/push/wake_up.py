"""Push notifications (RFC 8599): a branch that starts once its phone has re-registered.

A phone whose connection is closed gets a push. Its branch waits, like one in DNS lookup, until the
phone has registered again over any flow. The user's location record is polled several times a
second, so the REGISTER may arrive via another worker, another node or a database.

A phone that appears reachable is called at once. It gets the push if it does not respond within a
second or the request cannot be delivered.

Meanwhile the request is stored (`KeptRequests`), so that it survives a worker crash.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

import orjson

from proxy.core.branch_states import CALLING, LOCATING
from proxy.core.hooks import Feature
from proxy.core.next_hop.flows import is_reachable
from proxy.core.privacy import is_nobody, withholds_identity
from proxy.errors import ShmError
from proxy.features.home_nodes.forwarding import Homes
from proxy.features.lookups.http_lookup import PUSH_URL, HttpAnswer, Lookups
from proxy.features.stored_requests.request_store import KeptRequests, key_of
from proxy.limits import counters as ids
from proxy.registrar.edit import Editor
from proxy.registrar.lookup import Target, lookup
from proxy.registrar.push import Sleeper
from proxy.sip.header_ids import FROM
from proxy.sip.headers import parse_name_addr
from proxy.sip.uri import parse_uri
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.core.branch import Branch
    from proxy.core.context import WorkerContext
    from proxy.core.fork import Fork
    from proxy.core.pending import Pending
    from proxy.core.relay import Relay
    from proxy.sip.message import Message

WAKING: Final = {"INVITE": "call", "MESSAGE": "message"}  # push event by SIP method
LOOK_S: Final = 0.2  # interval for polling the location record
LOOK_LATER_S: Final = 1.0  # interval after SOON_S, when most phones have registered
SOON_S: Final = 6.0
SILENCE_S: Final = 1.0  # response timeout before a reachable phone gets a push
PUSH_S: Final = 10.0  # timeout for the push service
TIMED_OUT: Final = 408  # after a transaction timeout the caller is gone
ASLEEP: Final = 430  # status of a branch whose phone did not wake; ranks below other 4xx
UNKNOWN_TOKEN: Final = 410
CALLER_LETTERS: Final = 256  # limit on caller URI and name; APNs allows 4,096 bytes in all


class Waiting(Timed):
    """A branch whose phone may need a push; `key` is its stored request, b"" before the push."""

    def __init__(
        self, waker: Waker, branch: Branch, sleeper: Sleeper, request: Message, now: float
    ) -> None:
        self.waker = waker
        self.branch = branch
        self.sleeper = sleeper
        self.request = request
        self.is_over = False
        self.since = now
        self.until = 0.0
        self.key = b""
        self.stamp = 0  # stamp of the user's location record at the last poll
        self.caller: dict[str, str] = {}

    def fire(self, timer: int, now: float) -> None:
        """Poll for the phone's registration and schedule the next poll."""
        if not self.is_over:
            pause = LOOK_S if now < self.since + SOON_S else LOOK_LATER_S
            # first, because the poll may raise
            self.waker.worker.layer.timers.start(now, pause, self, 0)
            if not self.waker.look(self, now):
                self.is_over = True

    def resume(self, pending: Pending) -> None:
        """Handle the push service's response or timeout."""
        self.waker.answered(self, pending.outcome())


class Waker(Feature):
    """One worker's sender of push notifications, which holds branches until phones register."""

    def __init__(self, worker: WorkerContext, kept: KeptRequests) -> None:
        self.worker = worker
        self.kept = kept

    def can_wake(self, method: str) -> bool:
        """Return True if push is enabled and requests of this method trigger it."""
        return method in WAKING and self.worker.registrar.rules.push is not None

    # -- sending pushes ----------------------------------------------------------------------

    def delay_branch(self, branch: Branch, now: float) -> bool:
        """Return True if a branch must wait for a push; a reachable phone is only monitored."""
        context = cast("Fork", branch.context)
        request, sleeper = context.relay.message, branch.target.sleeper
        if sleeper is None or not self.can_wake(request.method):
            return False
        one = Waiting(self, branch, sleeper, request, now)
        is_awake = not sleeper.is_lost and is_reachable(self.worker, branch.target)
        if not is_awake and not self.wake(one, now):
            self.give_up(one, now)
            return True
        self.worker.layer.timers.start(now, LOOK_S, one, 0)
        return not is_awake

    def on_branch_unreachable(self, branch: Branch, status: int, now: float) -> None:
        """Retry a failed branch with a push, because its phone only appeared to be reachable."""
        context = cast("Fork", branch.context)
        target = branch.target
        sleeper = target.sleeper
        if context is None or context.final_status or branch.given_up or status == TIMED_OUT:
            return
        if sleeper is None or sleeper.is_lost or not self.can_wake(context.relay.message.method):
            return
        target.sleeper = sleeper._replace(is_lost=True)
        context.open += 1
        context.start_branch(target, branch.breadth, now)

    def wake(self, one: Waiting, now: float) -> bool:
        """Store the request and send the push; return False if it cannot be stored."""
        relay, now_s = cast("Fork", one.branch.context).relay, self.worker.wall
        push = self.worker.registrar.rules.push
        key = key_of(one.request, one.sleeper.token)
        known = self.kept.until(key)  # stored by a crashed worker, which already sent the push
        until = known or now_s + int(push.patience if push else 0)
        if not self.kept.keep(key, relay, until):
            self.worker.counters.add(ids.PUSHES_REFUSED, 1)
            return False
        one.key, one.until = key, now + until - now_s
        one.caller = caller_shown(relay)
        if not known:
            self.push(one, WAKING[one.request.method])
        return True

    def push(self, one: Waiting, event: str) -> None:
        """Send a push notification for `event` without waiting for the result."""
        worker = self.worker
        if Lookups not in worker.features:
            return
        call_id = one.request.call_id.decode("utf-8", "replace")
        push = {"event": event, **one.sleeper.destination(event), "call_id": call_id}
        body = orjson.dumps(push | one.caller)
        worker.counters.add(ids.PUSHES_SENT, 1)
        answer = worker.features[Lookups].ask(
            PUSH_URL, body, "application/json", PUSH_S, worker.now
        )
        if answer.done:
            self.answered(one, answer.outcome())
        else:
            answer.waiter = one

    def answered(self, one: Waiting, answer: HttpAnswer) -> None:
        """Handle the push service's response; on 410, remove the token and end the branch."""
        if answer.ok:
            return
        worker = self.worker
        worker.counters.add(ids.PUSHES_REFUSED, 1)
        if answer.status == UNKNOWN_TOKEN and not one.is_over:
            one.is_over = True
            self.forget(one)
            if one.branch.state == LOCATING:
                self.give_up(one, worker.now)
            editor = Editor(worker.registrar.table, worker.registrar.rules, worker.clock)
            with suppress(ShmError):
                editor.forget_token(one.sleeper.aor, one.sleeper.token, worker.wall_ms)

    # -- waiting for phones ------------------------------------------------------------------

    def look(self, one: Waiting, now: float) -> bool:
        """Poll one waiting branch; return True if it has to keep waiting."""
        branch, context = one.branch, one.branch.context
        if context is None or context.final_status or branch.state > CALLING or branch.given_up:
            if one.key and branch.given_up and not branch.heard:
                self.cancel(one)
            # a MESSAGE branch is never cancelled
            if context is not None and branch.state == LOCATING:
                self.give_up(one, now)
            return self.forget(one)
        phone = self.phone_now(one)
        if phone is not None:
            self.bring(one, phone, now)
            return self.forget(one)
        if one.key and now >= one.until:
            self.worker.counters.add(ids.PHONES_TOO_LATE, 1)
            self.cancel(one)
            if branch.state == LOCATING:
                self.give_up(one, now)
            return self.forget(one)
        if not one.key and now >= one.since + SILENCE_S:
            return self.wake(one, now)
        return True

    def phone_now(self, one: Waiting) -> Target | None:
        """Return the phone's target if it has re-registered and is reachable, else None."""
        worker, sleeper = self.worker, one.sleeper
        table = worker.registrar.table
        stamp = table.snapshot(sleeper.aor)[1]
        if stamp == one.stamp:
            return None
        one.stamp = stamp
        for target in lookup(table, sleeper.aor, "", worker.wall):
            found = target.sleeper
            if found and found.token == sleeper.token and found.last != sleeper.last:
                return self.way_to(one, target)
        return None

    def way_to(self, one: Waiting, phone: Target) -> Target | None:
        """Return the target for a re-registered phone, directly or via its home node, or None."""
        worker, context = self.worker, cast("Fork", one.branch.context)
        if Homes in worker.features:
            called = context.relay.request_uri
            elsewhere = worker.features[Homes].towards(one.request, called, phone)
            if elsewhere is not None:
                return elsewhere
        return phone if is_reachable(worker, phone) else None

    def bring(self, one: Waiting, phone: Target, now: float) -> None:
        """Replace a waiting branch with one to the re-registered phone."""
        self.worker.counters.add(ids.PHONES_WOKEN, 1)
        branch, client = one.branch, one.branch.client
        before = branch.target
        if client is not None and (phone.uri, phone.received) == (before.uri, before.received):
            if not client.address.transport:  # UDP: it has missed all retransmissions so far
                self.worker.layer.send(client.datagram, client.address, client.listener)
            return
        context = cast("Fork", branch.context)
        phone.sleeper = None  # no second push
        phone.headers = before.headers
        context.open += 1
        context.start_branch(phone, branch.breadth, now)
        if client is None:
            self.give_up(one, now)
            return
        branch.given_up = True  # the earlier request may still arrive and must then be cancelled
        context.fall_silent(branch, now)
        branch.status = ASLEEP

    def give_up(self, one: Waiting, now: float) -> None:
        """Close a waiting branch whose phone did not register or got a new branch."""
        context = cast("Fork", one.branch.context)
        one.branch.target.sleeper = None
        context.close(one.branch, ASLEEP, None, now)

    def cancel(self, one: Waiting) -> None:
        """Send a "cancel" push for an INVITE that is no longer ringing."""
        if one.request.method == "INVITE":
            self.push(one, "cancel")

    def forget(self, one: Waiting) -> bool:
        """Remove a waiting branch's stored request; always return False."""
        if one.key:
            self.kept.remove(one.key)
        return False


def caller_shown(relay: Relay) -> dict[str, str]:
    """Return the caller's URI and display name for a push; empty if they are withheld."""
    message, changes = relay.message, relay.changes
    given = changes.given(FROM) if changes is not None else b""
    address = parse_name_addr(given or message.value(message.first_of(FROM)))
    if withholds_identity(message, changes) or is_nobody(parse_uri(address.uri)):
        return {"caller": "", "name": ""}
    caller, name = (
        part.decode("utf-8", "replace")[:CALLER_LETTERS] for part in (address.uri, address.display)
    )
    return {"caller": caller, "name": name}
