"""The branches of a request whose descriptions pass an engine: the offer on its way, and answers.

What waits for an engine is a branch that does not know yet where to go, or a response that has not
come yet. So all else is as in any fork.
"""

from __future__ import annotations

from collections import deque
from functools import partial

from proxy.core.branch import Branch
from proxy.core.branch_states import LOCATING
from proxy.core.fork import Fork
from proxy.core.relay import Relay
from proxy.dialog.dialog import Dialog
from proxy.errors import BadMessage
from proxy.features.media.anchoring import DESCRIBING, Anchoring, session_of
from proxy.features.media.profiles import BROWSERS
from proxy.features.media.session import MediaSession
from proxy.features.media.stateless_sdp import media_of
from proxy.features.topology_hiding.responses import revealed
from proxy.limits.bounds import LOCATED_TARGETS
from proxy.sip.address import Address
from proxy.sip.message import Message


def fork_for(relay: Relay, dialog: Dialog) -> Fork:
    """The fork of a request that belongs to an anchored call."""
    media = media_of(relay.worker, dialog)
    if media is None or relay.message.method not in DESCRIBING:
        return Fork.__new__(Fork)
    made = AnchoredFork.__new__(AnchoredFork)
    made.anchor(media, relay.message, dialog)
    return made


class AnchoredFork(Fork):
    """A fork whose messages an engine sees first."""

    def anchor(self, media: Anchoring, message: Message, dialog: Dialog) -> None:
        """What a fork does not know."""
        self.media = media
        self.came = message
        self.offers: dict[bytes, Message | None] = {}  # as they go on; b"": one for all
        self.asking: dict[bytes, list[Branch]] = {}  # which wait for them
        self.anchored = dialog
        self.alike = not message.to_tag and is_plain(session_of(dialog))
        self.held: deque[tuple[Branch, Message]] = deque()  # responses, in their order

    # -- requests -----------------------------------------------------------------------------

    def call(self, branch: Branch, now: float) -> None:
        """Send the request of a branch, once the engine has seen it."""
        message = self.relay.message
        if message is not self.came and message not in self.offers.values():
            self.came = message  # with another body, by the policy
            self.offers.clear()
        address = branch.address or branch.addresses[branch.attempt]
        name = self.name_of(branch, address)
        offer = self.offers.get(name)
        if offer is not None:
            self.relay.message = offer
            Fork.call(self, branch, now)
            return
        branch.state = LOCATING
        asking = self.asking.setdefault(name, [])
        asking.append(branch)
        go_on = partial(self.described, name)
        if len(asking) == 1 and not self.media.describe(
            self.anchored, self.came, go_on, address, name
        ):
            go_on(self.came)

    def name_of(self, branch: Branch, address: Address) -> bytes:
        """The Via branch of an offer for this one alone; b"" for what all get alike.

        A second callee of one offer would lack what encryption and other networks need.
        """
        source = self.relay.source
        is_plain = not {address.transport, source.transport} & BROWSERS
        if self.within or (self.alike and is_plain and address.is_v6 == source.is_v6):
            return b""
        attempt = branch.attempt + LOCATED_TARGETS * self.tried_before(branch)
        return self.relay.branch(branch.target, attempt)

    def described(self, name: bytes, offer: Message | None) -> None:
        """The engine has seen the request; None: nobody can carry the media."""
        now = self.worker.now
        self.offers[name] = offer
        for branch in self.asking.pop(name):
            if branch.state != LOCATING:
                continue  # cancelled meanwhile
            if offer is None:
                self.relay.has_media = False
                self.close(branch, 503, None, now)
            else:
                self.call(branch, now)

    def forget_failures(self) -> None:
        """All has failed: within a call, what held before holds on."""
        Fork.forget_failures(self)
        if self.within:
            self.media.refused(self.anchored, self.came)

    # -- responses ----------------------------------------------------------------------------

    def receive(self, branch: Branch, message: Message, now: float) -> None:
        """A response: it goes on in its turn. The engine knows the sides by their own names."""
        if message.via_count == 1:
            message = revealed(self.worker, message)
            self.hides = message.via_count > 1
        self.held.append((branch, message))
        if len(self.held) == 1:
            self.go_on()

    def go_on(self) -> None:
        """Let responses pass, up to the first that the engine has to see."""
        while self.held:
            branch, message = self.held[0]
            if 100 < message.status < 300 and self.media.describe(
                self.anchored, message, self.seen, self.server.address
            ):
                return
            self.held.popleft()
            self.take(branch, message)

    def seen(self, response: Message | None) -> None:
        """The engine has seen the first; where none takes it, sides have to find each other."""
        branch, came = self.held.popleft()
        self.take(branch, response or came)
        self.go_on()

    def take(self, branch: Branch, message: Message) -> None:
        """What any fork does with a response."""
        now = self.worker.now
        try:
            Fork.receive(self, branch, message, now)
        except BadMessage as error:
            self.spoil(branch, message, error, now)


def is_plain(session: MediaSession) -> bool:
    """Whether callees need nothing of their own from the engine, as far as the policy knows."""
    has_wishes = session.networks or session.codecs
    return not has_wishes and {session.caller, session.callee} <= {"", "rtp"}
