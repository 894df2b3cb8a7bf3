"""Non-blocking client for media relays, using rtpengine's ng protocol over UDP.

A command is retransmitted until its response arrives or it times out. Only a timeout marks a relay
as down, never an error response; it is then pinged every second. Relays reuse the gateway code for
selection, weights and health state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

from proxy.features.media.bencode import Value, decoded, encoded
from proxy.gateways import health
from proxy.gateways.choice import WEIGHT, Selection
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.limits.bounds import MEDIA_QUESTIONS
from proxy.limits.counters import MEDIA_ERRORS, MEDIA_QUESTIONS_REFUSED, MEDIA_SILENCES
from proxy.shm.gateway_table import DOWN, GatewayTable
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext

# seconds before each retransmission; the last one is the final timeout
PATIENCE: Final = (0.1, 0.2, 0.4)
PAID_AT_ONCE: Final = 200
FAILED: Final = {b"result": b"error", b"error-reason": b"unreadable"}

Answer = dict[bytes, Any]
Done = Callable[[Answer | None], None]  # called with None on timeout
Send = Callable[[str, bytes], None]  # sends a datagram to a relay, by name


class EngineQuestion(Timed):
    """A pending ng command to a media relay."""

    def __init__(
        self, engines: MediaEngines, engine: str, cookie: bytes, datagram: bytes, done: Done
    ) -> None:
        self.engines = engines
        self.engine = engine
        self.cookie = cookie
        self.datagram = datagram
        self.done = done
        self.sent = 0
        self.may_fail = False

    def send(self, now: float) -> None:
        """Send or retransmit the command and start its timer."""
        self.engines.send(self.engine, self.datagram)
        self.engines.worker.layer.timers.start(now, PATIENCE[self.sent], self, 0)
        self.sent += 1

    def fire(self, timer: int, now: float) -> None:
        """Retransmit the command or time it out, unless it has been completed."""
        if self.cookie not in self.engines.open:
            return
        if self.sent < len(PATIENCE):
            self.send(now)
        else:
            self.engines.give_up(self)


class MediaEngines:
    """One worker's client for all media relays; `name` must be unique among their clients."""

    def __init__(self, worker: WorkerContext, table: GatewayTable, send: Send, name: str) -> None:
        self.worker = worker
        self.table = table
        self.send = send
        self.name = name
        self.number = 0
        self.open: dict[bytes, EngineQuestion] = {}
        self.owed: deque[tuple[str, bytes]] = deque(maxlen=MEDIA_QUESTIONS)
        self.members: dict[str, Gateway] = {}
        self.sets: dict[int, GatewaySet] = {}

    def use(
        self, sets: Mapping[int, list[Gateway]], unused: Collection[tuple[int, str]] = ()
    ) -> None:
        """Set the relays for new calls; `unused` lists the (set, name) pairs that get none."""
        self.members = {each.name: each for members in sets.values() for each in members}
        self.sets = {}
        for number, members in sets.items():
            used = [each for each in members if (number, each.name) not in unused]
            self.sets[number] = GatewaySet(used, WEIGHT)

    def choice(self, key: bytes, number: int = 0) -> Selection:
        """Return the order in which a call tries a set's relays; it is the same on all nodes."""
        wall_ms = self.worker.wall_ms
        engines = self.sets.get(number) or GatewaySet([], WEIGHT)
        return Selection(engines, self.table, lambda: 0.0, lambda _: 0, wall_ms, key)

    def ask(
        self, engine: str, command: Mapping[str, Value], done: Done, may_fail: bool = False
    ) -> None:
        """Send an ng command to a relay; `done` is called once with the response.

        It gets None on timeout, or at once if too many commands are pending. Error responses are
        logged unless `may_fail` is set.
        """
        if len(self.open) >= MEDIA_QUESTIONS:
            self.worker.counters.add(MEDIA_QUESTIONS_REFUSED, 1)
            done(None)
            return
        self.number += 1
        cookie = f"{self.name}.{self.number:x}".encode()
        question = EngineQuestion(self, engine, cookie, cookie + b" " + encoded(command), done)
        question.may_fail = may_fail
        self.open[cookie] = question
        question.send(self.worker.now)

    def received(self, datagram: bytes) -> None:
        """Handle a relay's response; duplicate and late responses are ignored."""
        cookie, _, body = datagram.partition(b" ")
        question = self.open.pop(cookie, None)
        if question is None:
            return
        self.note(question.engine, False)
        answer = read_answer(body)
        if answer.get(b"result") == b"error" and not question.may_fail:
            self.worker.counters.add(MEDIA_ERRORS, 1)
            reason = answer.get(b"error-reason")
            self.worker.log.warning(
                "media relay returned an error", engine=question.engine, reason=reason
            )
        question.done(answer)

    def give_up(self, question: EngineQuestion) -> None:
        """Fail a command that has timed out, and mark its relay as down."""
        del self.open[question.cookie]
        self.worker.counters.add(MEDIA_SILENCES, 1)
        self.note(question.engine, True)
        question.done(None)

    def note(self, engine: str, down: bool) -> None:
        """Publish a relay's up or down state to all workers, and log a change."""
        member = self.members.get(engine)
        if member is None or self.table.get(member.row, DOWN) == down:
            return
        if health.switch(self.table, member.row, down, b"silent", self.worker.wall_ms):
            event = "media relay is down" if down else "media relay is up again"
            self.worker.log.warning(event, engine=engine)

    def is_down(self, engine: str) -> bool:
        """Return True if a media relay is marked as down."""
        member = self.members.get(engine)
        return member is not None and self.table.get(member.row, DOWN) != 0

    def release(self, engine: str, call: bytes, done: Done, tag: bytes = b"") -> None:
        """Delete a call's session on a relay; with a party's `tag`, statistics are returned."""
        command: dict[str, Value] = {"command": "delete", "call-id": call}
        if tag:
            command["from-tag"] = tag
        self.ask(engine, command, done)

    def tick(self) -> None:
        """Ping the relays that are down and send deferred deletes; runs every second.

        A recovered relay may have processed old offers of calls that have since moved to other
        relays.
        """
        for name in self.members:
            if self.is_down(name):
                self.ask(name, {"command": "ping"}, ignore)
        for _ in range(min(len(self.owed), PAID_AT_ONCE)):
            engine, call = self.owed.popleft()
            if self.is_down(engine):
                self.owed.append((engine, call))
            else:
                self.release(engine, call, ignore)


def read_answer(body: bytes) -> Answer:
    """Decode a relay's response; a malformed one is returned as an error response."""
    try:
        answer = decoded(body)
    except ValueError:
        return FAILED
    if not isinstance(answer, dict) or not isinstance(answer.get(b"sdp", b""), bytes):
        return FAILED
    files = answer.get(b"recordings", [])
    is_sound = isinstance(files, list) and all(isinstance(each, bytes) for each in files)
    return answer if is_sound else FAILED


def ignore(answer: Answer | None) -> None:
    """Discard a relay's response."""
