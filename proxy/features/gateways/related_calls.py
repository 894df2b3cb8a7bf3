"""Finds the gateway that has the call to which a new request is related, because only it can connect the two.

A pickup names that call in Replaces. The consultation call of an attended transfer names none, but its phone has
just put a call on hold.
"""

from __future__ import annotations

import cython

from proxy.core.forwarding import ForwardingState
from proxy.core.signing.signer import format_fixed_width_hex
from proxy.dialog.call_index import add_label, find_labelled_call, remove_label
from proxy.dialog.dialog import Dialog
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.features.toll_fraud.destinations import parse_ip_address_from_uri
from proxy.features.topology_hiding.dialog_references import (
    find_referenced_party,
    list_reference_headers,
    may_reference_dialog,
)
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.sources import GatewaysBySourceAddress
from proxy.shm.hash_functions import fnv1a, fnv1a_slice
from proxy.sip.header_ids import CONTACT
from proxy.sip.sdp import parse_message_sdp

if not cython.compiled:
    from proxy.sip.grammar import find_byte


def note_hold_state(forwarding: ForwardingState) -> None:
    """Label a call with a gateway while its phone has it on hold, as the offer in a re-INVITE says."""
    observer = forwarding.worker.features.dialog_observer
    dialog = None if observer is None else observer.find_dialog(forwarding)
    if dialog is None or not dialog.has_leg() or dialog.sender().is_gateway() or not dialog.recipient().is_gateway():
        return
    if parse_message_sdp(forwarding.message).is_hold:
        add_label(dialog, _hold_label(forwarding))
    else:
        remove_label(dialog, _hold_label(forwarding))


def find_gateway_of_related_call(
    forwarding: ForwardingState, members: GatewaySet, sources: GatewaysBySourceAddress, follows_held_call: bool
) -> Gateway | None:
    """Return the member that has the call which a request names, or else the call that its phone holds; or None."""
    worker, message = forwarding.worker, forwarding.message
    if worker.dialog_tracker is None:
        return None
    if may_reference_dialog(message):
        for index in list_reference_headers(message):
            party = find_referenced_party(worker, message.value(index))
            if party is not None and party.dialog.is_live:
                return _find_member_in_call(party.dialog, members, sources)
    held = find_labelled_call(worker.dialog_tracker, _hold_label(forwarding)) if follows_held_call else None
    return None if held is None else _find_member_in_call(held, members, sources)


def _hold_label(forwarding: ForwardingState) -> bytes:
    """Return a label for the sending phone. From would not do, because a callee's is whatever the PBX put into To."""
    contact = forwarding.message.header(CONTACT) or b""
    start, end = find_byte(contact, 0, len(contact), ord(":")) + 1, find_byte(contact, 0, len(contact), ord("@"))
    phone = fnv1a_slice(contact, start, len(contact) if end < 0 else end, fnv1a(forwarding.source.host, 0))
    return b"held " + format_fixed_width_hex(phone, 16)


def _find_member_in_call(call: Dialog, members: GatewaySet, sources: GatewaysBySourceAddress) -> Gateway | None:
    names = [value for profile, value in call.profiles() if profile == GATEWAY_CALLS_PROFILE]
    source = parse_ip_address_from_uri(b"sip:" + call.source)
    if source is not None and (caller := sources.find_gateway(source, call.caller.socket.partition(b";")[0])):
        names.append(caller.name_bytes)
    return next((gateway for gateway in members.members if gateway.name_bytes in names), None)
