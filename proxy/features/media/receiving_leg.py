"""The one way in which an SDP is produced for a party, whether the server relays or originates it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.commands import RelayLeg
from proxy.features.media.sdp_rewrite import SDP_TO_REMOVE, rewrite_sdp
from proxy.features.media.session import Link, sender_receiver_tags
from proxy.sip.address import Address
from proxy.sip.body import with_body
from proxy.sip.message import Message
from proxy.sip.sdp import copy_message_with_sdp

MessageEditor = Callable[[Message], Message]
ProducedMessageCallback = Callable[[Message | None], None]


class RelayHop:
    """A call through whose media relay an SDP passes, if that call is anchored.

    Attributes:
        link: The leg of the call that a transfer has connected to another call, if any.
        with_own_tags: For one of two bridged calls, gives a message the tags that its relay knows.
    """

    def __init__(self, dialog: Dialog, link: Link | None, with_own_tags: MessageEditor | None) -> None:
        self.dialog = dialog
        self.link = link
        self.with_own_tags = with_own_tags


class ReceivingLeg:
    """The leg that gets an SDP, and the way there.

    Attributes:
        relay_hops: The calls between sender and receiver, in that order.
        address: The receiver's signalling address; it may be None once the receiver has sent SDP.
        via_branch: For an initial INVITE, the Via branch, which gets its own offer.
        rejected_offer_count: How many offers of that INVITE the receiver has rejected.
        requires_relays: True if even a call with a link must not continue without its relay.
        continue_session: Fits the SDP into the receiver's offer/answer state. None if that is not
            needed, because the receiver's session is new or comes from the sender alone.
    """

    def __init__(
        self, relay_hops: list[RelayHop], address: Address | None, continue_session: MessageEditor | None
    ) -> None:
        self.relay_hops = relay_hops
        self.address = address
        self.continue_session = continue_session
        self.via_branch = b""
        self.rejected_offer_count = 0
        self.requires_relays = False


def produce_sdp(
    worker: WorkerContext, receiver: ReceivingLeg, message: Message, callback: ProducedMessageCallback
) -> None:
    """Call `callback` with `message` as `receiver` must get it; at once, unless a relay has to respond.

    The relays convert the SDP to the receiver's media profile, and it then continues the receiver's
    session. `callback` gets None if no relay accepts the SDP, except in a call with a link, which continues.
    """
    _pass_relay(worker, receiver, message, callback, 0)


def _pass_relay(
    worker: WorkerContext, receiver: ReceivingLeg, message: Message, callback: ProducedMessageCallback, hop_index: int
) -> None:
    media = worker.features.get(MediaAnchor) if hop_index < len(receiver.relay_hops) else None
    if media is None:
        callback(message if receiver.continue_session is None else receiver.continue_session(message))
        return
    hop = receiver.relay_hops[hop_index]
    in_call = message if hop.with_own_tags is None else hop.with_own_tags(message)
    sender_tag, receiver_tag = sender_receiver_tags(in_call)
    is_last = hop_index + 1 == len(receiver.relay_hops)
    leg = RelayLeg(receiver_tag, sender_tag, receiver.address if is_last else None, hop.link)
    leg.via_branch, leg.rejected_offer_count = receiver.via_branch, receiver.rejected_offer_count
    rewrite_sdp(
        media, hop.dialog, in_call, leg, partial(_on_relay_passed, worker, receiver, message, callback, hop_index)
    )


def _on_relay_passed(
    worker: WorkerContext,
    receiver: ReceivingLeg,
    message: Message,
    callback: ProducedMessageCallback,
    hop_index: int,
    sdp: bytes | None,
) -> None:
    if sdp is None and (receiver.requires_relays or receiver.relay_hops[hop_index].link is None):
        callback(None)
    elif sdp is SDP_TO_REMOVE:
        callback(with_body(message, b"", b""))
    else:
        _pass_relay(worker, receiver, copy_message_with_sdp(message, sdp) if sdp else message, callback, hop_index + 1)


class CallLegs:
    """The two legs between which a request and its responses are relayed. The B2BUA extends this class."""

    def __init__(self, worker: WorkerContext, dialog: Dialog) -> None:
        self.worker = worker
        self.dialog = dialog

    def route_message(self, message: Message, address: Address | None) -> ReceivingLeg:
        """Return the leg that gets the request or one of its responses, at the signalling `address`."""
        return ReceivingLeg(self.list_relay_hops(message), address, None)

    def list_relay_hops(self, message: Message) -> list[RelayHop]:
        """Return the calls that a message passes, starting with its sender's."""
        return [RelayHop(self.dialog, None, None)]

    def roll_back_offer(self, message: Message) -> None:
        """Undo a rejected offer at each relay; `message` is the request or its failure response."""
        media = self.worker.features.get(MediaAnchor)
        if media is not None:
            for hop in reversed(self.list_relay_hops(message)):
                in_call = message if hop.with_own_tags is None else hop.with_own_tags(message)
                media.roll_back_offer(hop.dialog, in_call, hop.link)
