"""Phones that sleep: a branch that starts late (RFC 8599).

A phone whose connection is closed gets a push. Its branch waits, like one whose host name is not
resolved yet, until the phone has registered anew, with its password and by whatever way it has
then. Nobody tells us of that: the record of the user is looked at several times a second, so it
may come by another worker, another node or a database.

A phone that seems to be awake is called at once. It gets the push if it says nothing for a second,
or if the request does not reach it.

The request is kept meanwhile (kept_requests.py), for whoever takes the place of a dead worker.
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

WAKING: Final = {"INVITE": "call", "MESSAGE": "message"}  # methods, and what the push says
LOOK_S: Final = 0.2  # between two looks at whether a phone has come,
LOOK_LATER_S: Final = 1.0  # and after SOON_S, when most have
SOON_S: Final = 6.0
SILENCE_S: Final = 1.0  # of a phone that seems to be awake, until it gets a push
PUSH_S: Final = 10.0  # for the service that sends it
TIMED_OUT: Final = 408  # by then nobody calls any more
ASLEEP: Final = 430  # the status of such a branch: it says less than anybody's answer
UNKNOWN_TOKEN: Final = 410
CALLER_LETTERS: Final = 256  # of who calls: Apple takes 4,096 bytes in all


class Waiting(Timed):
    """A branch whose phone may have to wake up; `key` is its row, b"" before there was a push."""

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
        self.stamp = 0  # of the user's record when it was looked at last
        self.caller: dict[str, str] = {}

    def fire(self, timer: int, now: float) -> None:
        """See whether the phone has come, or need not come any more."""
        if not self.is_over:
            pause = LOOK_S if now < self.since + SOON_S else LOOK_LATER_S
            self.waker.worker.layer.timers.start(now, pause, self, 0)  # first: a look may fail
            if not self.waker.look(self, now):
                self.is_over = True

    def resume(self, pending: Pending) -> None:
        """The push service has answered, or its time is over."""
        self.waker.answered(self, pending.outcome())


class Waker(Feature):
    """What one worker does for phones that sleep."""

    def __init__(self, worker: WorkerContext, kept: KeptRequests) -> None:
        self.worker = worker
        self.kept = kept

    def can_wake(self, method: str) -> bool:
        """Whether phones are woken for such a request."""
        return method in WAKING and self.worker.registrar.rules.push is not None

    # -- sending pushes ----------------------------------------------------------------------

    def delay_branch(self, branch: Branch, now: float) -> bool:
        """Whether a branch has to wait for its phone; one that seems to be there is watched."""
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
        """A phone that seemed to be awake was not reached: it sleeps."""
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
        """Keep the request and have the push sent; False when there is no room."""
        relay, now_s = cast("Fork", one.branch.context).relay, self.worker.wall
        push = self.worker.registrar.rules.push
        key = key_of(one.request, one.sleeper.token)
        known = self.kept.until(key)  # of one that has died: the phone has got its push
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
        """Have a push sent; nobody waits for that."""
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
        """What the service has said of a push."""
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
        """Whether a phone has to be waited for any longer."""
        branch, context = one.branch, one.branch.context
        if context is None or context.final_status or branch.state > CALLING or branch.given_up:
            if one.key and branch.given_up and not branch.heard:
                self.cancel(one)
            if context is not None and branch.state == LOCATING:  # no CANCEL ends a MESSAGE's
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
        """The phone, if it has registered anew and can be reached."""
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
        """How a phone that has come is reached: from here, or by the node where it is."""
        worker, context = self.worker, cast("Fork", one.branch.context)
        if Homes in worker.features:
            called = context.relay.request_uri
            elsewhere = worker.features[Homes].towards(one.request, called, phone)
            if elsewhere is not None:
                return elsewhere
        return phone if is_reachable(worker, phone) else None

    def bring(self, one: Waiting, phone: Target, now: float) -> None:
        """Call a phone that has come, in the place of the branch that waited for it."""
        self.worker.counters.add(ids.PHONES_WOKEN, 1)
        branch, client = one.branch, one.branch.client
        before = branch.target
        if client is not None and (phone.uri, phone.received) == (before.uri, before.received):
            if not client.address.transport:  # it has slept through all repetitions so far
                self.worker.layer.send(client.datagram, client.address, client.listener)
            return
        context = cast("Fork", branch.context)
        phone.sleeper = None  # it need not be woken again
        phone.headers = before.headers
        context.open += 1
        context.start_branch(phone, branch.breadth, now)
        if client is None:
            self.give_up(one, now)
            return
        branch.given_up = True  # what was sent may still arrive, and then has to be cancelled
        context.fall_silent(branch, now)
        branch.status = ASLEEP

    def give_up(self, one: Waiting, now: float) -> None:
        """End a branch whose phone does not come, or comes by another."""
        context = cast("Fork", one.branch.context)
        one.branch.target.sleeper = None
        context.close(one.branch, ASLEEP, None, now)

    def cancel(self, one: Waiting) -> None:
        """Tell a phone that nobody calls any more."""
        if one.request.method == "INVITE":
            self.push(one, "cancel")

    def forget(self, one: Waiting) -> bool:
        """Nobody waits for this phone any more: False."""
        if one.key:
            self.kept.remove(one.key)
        return False


def caller_shown(relay: Relay) -> dict[str, str]:
    """Who calls, as the phone will hear it; nothing of one who withholds that."""
    message, changes = relay.message, relay.changes
    given = changes.given(FROM) if changes is not None else b""
    address = parse_name_addr(given or message.value(message.first_of(FROM)))
    if withholds_identity(message, changes) or is_nobody(parse_uri(address.uri)):
        return {"caller": "", "name": ""}
    caller, name = (
        part.decode("utf-8", "replace")[:CALLER_LETTERS] for part in (address.uri, address.display)
    )
    return {"caller": caller, "name": name}
