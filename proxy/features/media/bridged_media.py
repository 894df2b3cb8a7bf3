"""SDP handling across two bridged calls, each of which may have its own media relay or none.

If both calls have a relay, the two relays are chained. In each call, the other call's relay takes
the place of the party that the transfer has removed; that leg is the `Link`.
The remaining parties thus keep their encryption, codecs and network.

A relay normally learns the address of a phone behind NAT from incoming RTP. This learning is turned
off on the side that faces another relay. The removed party may send RTP a moment longer, and the
relay would otherwise learn that party's address and send the audio there. If the other call has no
relay on this node, the link must learn, so it gets ports that the removed party does not know.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import (
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_REQUESTING_SDP_OFFER,
    STEP_TRANSFER_FAILED,
    CallPartyReference,
)
from proxy.dialog.feature_state.bridged import find_other_dialog_of_bridge, find_transferee
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.media.anchoring import (
    MediaAnchor,
    is_media_anchored,
    load_media_session,
)
from proxy.features.media.commands import RelayLeg
from proxy.features.media.leg_sdp import TransferableLegs
from proxy.features.media.profiles import MEDIA_PROFILES, MediaProfile, is_websocket, profile_of_sdp
from proxy.features.media.receiving_leg import RelayHop
from proxy.features.media.relays import NgResponse
from proxy.features.media.sdp_origin import store_media_relay_sdp_origins
from proxy.features.media.session import Link, PartySdp
from proxy.sip.address import Address, parse_address, parse_hostport_with_uri_params
from proxy.sip.header_ids import FROM, TO
from proxy.sip.message import Message, parse
from proxy.sip.sdp import parse_sdp
from proxy.sip.sdp_streams import fit_streams

# steps in which the transferee exchanges SDP with the transfer target
_STEPS_WITH_TARGET_SDP: Final = (STEP_REINVITING_TRANSFEREE, STEP_REINVITING_TARGET)


def hops_to_party(worker: WorkerContext, party: Party, uses_link: bool) -> list[RelayHop]:
    """Return the relay, if any, between this server and a party.

    With `uses_link` False, the SDP is exchanged with the other original party of the same call.
    """
    dialog, own_tag = party.dialog, party.other.tag
    if not has_media_relay(dialog):
        return []
    store_media_relay_sdp_origins(dialog)
    link = _build_link(worker, dialog, own_tag, _find_future_peer(worker, dialog)) if uses_link else None
    return [RelayHop(dialog, link, None)]


def sdp_after_relay(dialog: Dialog, party: CallPartyReference) -> bytes:
    """Return a party's latest SDP as its call's media relay has rewritten it; empty without a relay."""
    return load_media_session(dialog).sdp_by_tag.get(dialog.party(party).tag, PartySdp()).rewritten_sdp


def move_link(
    worker: WorkerContext, dialog: Dialog, party: CallPartyReference, sdp: bytes, on_done: Callable[[bool], None]
) -> None:
    """Make a call's relay send the media of `party` to the address in `sdp`, without a re-INVITE.

    `on_done` gets False if that is not possible. That includes a relay that has lost the session, because it creates
    another one with ports that the party does not know.
    """
    media, session = worker.features.get(MediaAnchor), load_media_session(dialog)
    tag, link_tag = dialog.party(party).tag, dialog.party(party).other.tag
    if media is None or not session.has_sdp_of_both_parties(tag, link_tag):
        on_done(False)
        return
    session.sdp_by_tag[link_tag].received_sdp = fit_streams(sdp, session.sdp_from(tag), is_answer=False)
    answerer = RelayLeg(tag, link_tag, None, _build_link(worker, dialog, link_tag, _find_future_peer(worker, dialog)))
    known_ports = _list_ports(session.sdp_by_tag[tag].rewritten_sdp)

    def on_response(response: NgResponse | None) -> None:
        on_done(response is not None and b"sdp" in response and _list_ports(response[b"sdp"]) == known_ports)

    media.replay_exchange(dialog, session, answerer, on_response)


def _list_ports(sdp: bytes) -> list[int]:
    return [stream.port for stream in parse_sdp(sdp).streams if stream.port]


def _build_link(worker: WorkerContext, dialog: Dialog, tag: bytes, peer: CallPartyReference | None) -> Link:
    """Describe the leg `tag` of a call, which leads to `peer` in another call; None means music or hold."""
    peer_call = None if peer is None else _tracker_of(worker).get_dialog(peer.dialog_key)
    lacks_peer_relay = peer_call is not None and not has_media_relay(peer_call)
    is_separate = False
    if (dialog.caller if tag == dialog.caller.tag else dialog.caller.other).is_in_call:
        profile, state = (
            profile_of_sdp(load_media_session(dialog).sdp_from(tag)),
            dialog.transfer,
        )
        # on shared ports, the transferor's audio would mix with the music
        is_separate = bool((profile and profile.is_encrypted) or (state and state.moh_call_key))
        is_separate |= lacks_peer_relay
    if peer is None or peer_call is None or not lacks_peer_relay:
        return Link(tag, peer_call is not None, None, is_separate, b"" if peer_call is None else peer_call.key)
    return Link(tag, False, _profile_without_relay(peer_call, peer), is_separate)


def _profile_without_relay(dialog: Dialog, party: CallPartyReference) -> MediaProfile | None:
    """Return the media profile of a party whose own call has no media relay; None if it is unknown."""
    leg, address = dialog.party(party), party_address(dialog, dialog.party(party).tag)
    by_transport = MEDIA_PROFILES["webrtc"] if address is not None and is_websocket(address.transport) else None
    return profile_of_sdp(leg.sdp) or by_transport


def party_address(dialog: Dialog, tag: bytes) -> Address | None:
    """Return the signalling address of the party with this tag."""
    leg = dialog.find_party(tag)
    return parse_stored_address(dialog.source if leg is None else leg.address)


def parse_stored_address(stored_address: bytes) -> Address | None:
    """Parse an address stored in a dialog record; return None if it is invalid."""
    host, _, port = stored_address.rpartition(b":")
    try:
        return parse_hostport_with_uri_params(stored_address) or parse_address(host, int(port))
    except ValueError:
        return None


def _find_future_peer(worker: WorkerContext, dialog: Dialog) -> CallPartyReference | None:
    """Return the party in another call with which a transfer is connecting the party of `dialog`, if any."""
    tracker = _tracker_of(worker)
    partner, bridge = find_other_dialog_of_bridge(tracker, dialog), dialog.bridge
    transfer_key = b"" if bridge is None else bridge.transfer_dialog_key  # set if this is the target's call
    for item in (dialog, partner):
        state = None if item is None else item.transfer
        if state is not None and state.step in _STEPS_WITH_TARGET_SDP:
            return state.target_endpoint
        if state is not None and state.step == STEP_REQUESTING_SDP_OFFER:
            transfer_key = state.target_call_key
        elif state is not None and state.step == STEP_TRANSFER_FAILED and partner is not None:
            return partner.recipient().reference
    transfer_call = tracker.get_dialog(transfer_key) if transfer_key else None
    state = None if transfer_call is None else transfer_call.transfer
    return None if transfer_call is None or state is None else find_transferee(transfer_call, state)


def has_media_relay(dialog: Dialog) -> bool:
    """Return True if this dialog itself has a session on a media relay.

    FLAG_USES_MEDIA_RELAY is not enough: it is also set if only the call bridged to it has one.
    """
    return is_media_anchored(dialog) and load_media_session(dialog).relay_name != ""


class BridgedLegs(TransferableLegs):
    """The legs of a request that passes from one call to the call bridged to it."""

    def list_relay_hops(self, message: Message) -> list[RelayHop]:
        """Return those of the two calls that have a relay, starting with that of the message's sender."""
        hops = []
        for call, party, peer in zip(self.calls, self.parties, self.parties[::-1], strict=True):
            if has_media_relay(call):
                link = _build_link(self.worker, call, call.party(party).other.tag, peer)
                hops.append(RelayHop(call, link, partial(_with_dialog_tags, call)))
        return hops if message.is_request else hops[::-1]


def find_transferable_legs(worker: WorkerContext, dialog: Dialog) -> TransferableLegs:
    """Return the legs of an in-dialog request. `dialog` is the one in which it arrived, or the one bridged to that."""
    tracker = _tracker_of(worker)
    bridge, partner = dialog.bridge, find_other_dialog_of_bridge(tracker, dialog)
    if bridge is None or partner is None:
        return TransferableLegs(worker, tracker, dialog, (dialog, dialog))
    sender, receiver = dialog, partner
    if bool(bridge.has_caller_left) == dialog.from_caller:
        partner.from_caller = not partner.from_caller
        sender, receiver = partner, dialog
    return BridgedLegs(worker, tracker, dialog, (sender, receiver))


def _tracker_of(worker: WorkerContext) -> DialogTracker:
    assert worker.dialog_tracker is not None
    return worker.dialog_tracker


def _with_dialog_tags(dialog: Dialog, message: Message) -> Message:
    """Return a copy of a message whose From and To headers carry the tags of `dialog`. That call's
    media relay identifies the parties by these tags.
    """
    tags = dialog.sender().tag, dialog.recipient().tag
    values = [b"<sip:side@invalid>;tag=" + tag for tag in tags]
    return copy_message_with_header_values(message, dict(zip((FROM, TO), values, strict=True)))


def copy_message_with_header_values(message: Message, values_by_header: dict[int, bytes]) -> Message:
    """Return a copy of a message with new values for the headers in `values_by_header`."""
    data = message.data
    header_offsets = [message.header_line_offsets(message.first_header_index(name)) for name in values_by_header]
    for name, _, start, end, _ in sorted(header_offsets, key=lambda offsets: offsets[2], reverse=True):
        data = data[:start] + values_by_header[name] + data[end:]
    return parse(data)
