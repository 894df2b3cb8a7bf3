"""Forking for calls with a media relay, which rewrites the SDP of requests and responses.

A branch that waits for the relay is treated as still resolving its address, and a waiting response
as not yet received. Everything else works as in any fork.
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
    """Create the fork for a request of an anchored call; a plain one if it needs no relay."""
    media = media_of(relay.worker, dialog)
    if media is None or relay.message.method not in DESCRIBING:
        return Fork.__new__(Fork)
    made = AnchoredFork.__new__(AnchoredFork)
    made.anchor(media, relay.message, dialog)
    return made


class AnchoredFork(Fork):
    """A fork that passes the SDP of its request and responses through the media relay."""

    def anchor(self, media: Anchoring, message: Message, dialog: Dialog) -> None:
        """Initialise the media relay state of the fork."""
        self.media = media
        self.came = message
        # rewritten requests by Via branch; b"": shared by all
        self.offers: dict[bytes, Message | None] = {}
        self.asking: dict[bytes, list[Branch]] = {}  # branches waiting for each of those
        self.anchored = dialog
        self.alike = not message.to_tag and is_plain(session_of(dialog))
        self.held: deque[tuple[Branch, Message]] = deque()  # queued responses, in order of arrival

    # -- requests -----------------------------------------------------------------------------

    def call(self, branch: Branch, now: float) -> None:
        """Send a branch's request once the media relay has rewritten its SDP."""
        message = self.relay.message
        if message is not self.came and message not in self.offers.values():
            self.came = message  # the policy has replaced the body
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
        """Return the Via branch if this branch needs its own offer, or b"" for the shared one.

        A shared offer cannot give each callee its own encryption or network.
        """
        source = self.relay.source
        is_plain = not {address.transport, source.transport} & BROWSERS
        if self.within or (self.alike and is_plain and address.is_v6 == source.is_v6):
            return b""
        attempt = branch.attempt + LOCATED_TARGETS * self.tried_before(branch)
        return self.relay.branch(branch.target, attempt)

    def described(self, name: bytes, offer: Message | None) -> None:
        """Send the branches that waited for a rewritten offer; with None, fail them with 503."""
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
        """Free the failure responses, and roll back a rejected in-dialog offer at the relay."""
        Fork.forget_failures(self)
        if self.within:
            self.media.refused(self.anchored, self.came)

    # -- responses ----------------------------------------------------------------------------

    def receive(self, branch: Branch, message: Message, now: float) -> None:
        """Queue a response for the media relay, which needs the unhidden dialog identifiers."""
        if message.via_count == 1:
            message = revealed(self.worker, message)
            self.hides = message.via_count > 1
        self.held.append((branch, message))
        if len(self.held) == 1:
            self.go_on()

    def go_on(self) -> None:
        """Process queued responses in order, until one has to wait for the media relay."""
        while self.held:
            branch, message = self.held[0]
            if 100 < message.status < 300 and self.media.describe(
                self.anchored, message, self.seen, self.server.address
            ):
                return
            self.held.popleft()
            self.take(branch, message)

    def seen(self, response: Message | None) -> None:
        """Forward the first queued response as rewritten, or unchanged if the relay failed."""
        branch, came = self.held.popleft()
        self.take(branch, response or came)
        self.go_on()

    def take(self, branch: Branch, message: Message) -> None:
        """Handle a response as a plain `Fork` does."""
        now = self.worker.now
        try:
            Fork.receive(self, branch, message, now)
        except BadMessage as error:
            self.spoil(branch, message, error, now)


def is_plain(session: MediaSession) -> bool:
    """Return True if a session asks for no particular networks, codecs or encryption."""
    has_wishes = session.networks or session.codecs
    return not has_wishes and {session.caller, session.callee} <= {"", "rtp"}
