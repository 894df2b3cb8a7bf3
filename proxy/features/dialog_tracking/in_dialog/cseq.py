"""CSeq translation for dialogs into which the server has inserted its own requests.

A party's requests are forwarded with a shifted CSeq, and the responses return with the original
one. Headers that refer to a request by CSeq, such as RAck, are translated too.
"""

from __future__ import annotations

from functools import partial

from proxy.core.cseq import (
    CSEQ_OFFSET_ROUTE_PARAM,
    copy_response_with_cseq,
    increase_cseq,
    keep_original_cseq,
    outgoing_cseq,
    read_cseq_offset,
)
from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import NOT_YET_REPLICATED_SENTINEL, Dialog
from proxy.dialog.legs.cseq_shift import (
    allocate_cseq,
    cseq_before_forwarding,
    find_raised_bye_cseq,
    is_after_gap,
    is_cseq_uncertain,
    note_raised_bye_cseq,
    set_initial_cseq_shift,
    skip_peer_cseqs,
    translate_cseq_for_forwarding,
)
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.timers.deadlines import KEEPALIVE_FLAGS
from proxy.dialog.tracker import DialogTracker
from proxy.limits.bounds import MAX_CSEQ
from proxy.sip.header_ids import CSEQ
from proxy.sip.message import Message
from proxy.sip.references import METHODS_REFERRING_TO_OWN_REQUEST, renumber_cseq_in_rack_and_event
from proxy.versions.hlc import version_timestamp_ms


def translate_in_dialog_request_cseq(forwarding_state: ForwardingState, dialog: Dialog) -> None:
    """Translate an in-dialog request's CSeq to the number that its receiver expects. The two differ
    once this server has sent requests of its own in the dialog.
    """
    message = forwarding_state.message
    if dialog.from_caller and CSEQ_OFFSET_ROUTE_PARAM in forwarding_state.flow_tokens:
        _store_cseq_offset_from_route(forwarding_state, dialog)
    cseq = translate_cseq_for_forwarding(dialog.recipient(), message.cseq)
    if cseq == message.cseq or forwarding_state.original_cseq:
        return
    keep_original_cseq(forwarding_state)
    changes = forwarding_state.header_changes()
    changes.set_line_value(message.first_header_index(CSEQ), b"%d %b" % (cseq, message.method.encode()))
    if message.method in ("INVITE", "CANCEL") and is_after_gap(dialog.recipient(), cseq):
        _use_separate_via_branch(forwarding_state, cseq)  # the previous node may have forwarded it with a lower CSeq
    if message.method in METHODS_REFERRING_TO_OWN_REQUEST:
        map_cseq = partial(translate_cseq_for_forwarding, dialog.recipient())
        for index, value in renumber_cseq_in_rack_and_event(message, map_cseq).items():
            changes.set_line_value(index, value)


def _use_separate_via_branch(forwarding_state: ForwardingState, cseq: int) -> None:
    """Make the Via branch depend on the outgoing CSeq, because another node may forward the request with another one.

    With the same branch, the receiver would take the second copy for a retransmission. It would not apply its SDP, and
    would repeat a response whose CSeq does not match.
    """
    forwarding_state.loop_hash = forwarding_state.get_loop_hash() ^ cseq


def _store_cseq_offset_from_route(forwarding_state: ForwardingState, dialog: Dialog) -> None:
    """Copy the CSeq offset from this server's Route entry into a dialog record that lacks it.

    The offset is missing if the 2xx was forwarded by a node that did not have the record, as in a
    split brain.
    """
    if not dialog.recipient().own_cseq:
        received, shift = (dialog.invite_cseq, read_cseq_offset(forwarding_state.flow_tokens))
        if shift and received + shift <= MAX_CSEQ:
            store_cseq_offset_of_initial_invite(dialog, forwarding_state.message.to_tag, received, received + shift)


def is_recorded_request(forwarding_state: ForwardingState, dialog: Dialog) -> bool:
    """Return True if the record already has a request's CSeq, so that some node has forwarded an earlier copy."""
    hiding = forwarding_state.topology_hiding_state
    if hiding is not None and hiding.is_b2bua and not dialog.from_caller:
        return False  # the CSeq of the callee's first request is stored as soon as it arrives
    return dialog.has_leg() and 0 < forwarding_state.message.cseq == dialog.sender().cseq


def raise_bye_cseq(forwarding_state: ForwardingState, dialog: Dialog, may_be_retransmission: bool) -> None:
    """Increase a forwarded BYE's CSeq beyond those of the requests that an unreachable peer may have sent.

    A CSeq that is too low gets 500, whereas a gap is allowed (RFC 3261 §12.2.2). A retransmission must get the CSeq of
    the first copy, because the recipient would take another one for a new BYE, and respond 481.
    `may_be_retransmission` is True if another node, or this worker's predecessor, may have forwarded the BYE.
    """
    received_cseq = forwarding_state.message.cseq
    raised = find_raised_bye_cseq(dialog.recipient(), received_cseq)
    if not raised and _needs_bye_gap(dialog, may_be_retransmission):
        cseq = outgoing_cseq(forwarding_state) if forwarding_state.original_cseq else received_cseq
        after_gap = skip_peer_cseqs(dialog.recipient(), cseq)
        if after_gap > cseq:
            raised = after_gap
            dialog.recipient().update(note_raised_bye_cseq, received_cseq, raised)
    if raised:
        increase_cseq(forwarding_state, raised - received_cseq)
        _use_separate_via_branch(forwarding_state, raised)  # a peer may forward a retransmission without the gap
    elif not may_be_retransmission:
        _skip_overdue_ping(forwarding_state, dialog)


def _skip_overdue_ping(bye: ForwardingState, dialog: Dialog) -> None:
    """Leave the CSeq gap that an overdue ping would have left, because the call's previous node may have sent it.

    The BYE keeps its Via branch, so it is still a retransmission if that node has forwarded it (RFC 3261 §17.2.3).
    """
    is_overdue = dialog.is_live and dialog.has_flag(KEEPALIVE_FLAGS) and 0 < dialog.next_check_at <= dialog.store.wall
    if is_overdue and dialog.has_leg() and is_cseq_uncertain(dialog.recipient()):
        cseq = dialog.recipient().update(allocate_cseq, bye.message.cseq)
        if cseq:
            increase_cseq(bye, cseq - bye.message.cseq)


def _needs_bye_gap(dialog: Dialog, may_be_retransmission: bool) -> bool:
    """Return True if a BYE must skip CSeq numbers at once, and False if it keeps its CSeq until it is rejected.

    It keeps its CSeq if the peer or a previous worker may have forwarded it without a gap before the outage.
    """
    store = dialog.store
    if dialog.cas_token == NOT_YET_REPLICATED_SENTINEL or store.is_split_brain():
        return True
    activated_ms = version_timestamp_ms(dialog.sharing_tag_epoch())
    has_taken_over = DialogReplicationTimestamps(store.table).may_be_in_outage(activated_ms)
    return store.has_lost_peer() and not (has_taken_over or may_be_retransmission)


def store_cseq_offset_of_initial_invite(dialog: Dialog, tag: bytes, received_cseq: int, sent_cseq: int) -> None:
    """Record in the dialog that the callee with the To tag `tag` received the INVITE with a higher
    CSeq than the caller sent.

    Resending the INVITE with trunk credentials raises its CSeq. Later requests get the same offset.
    """
    if (callee := dialog.find_party(tag)) is not None:
        callee.update_or_retry(set_initial_cseq_shift, received_cseq, sent_cseq)


def restore_refer_event_id(forwarding_state: ForwardingState, dialog: Dialog) -> None:
    """Translate the `id` in the Event header of a NOTIFY back to the REFER's original CSeq.

    This is needed if the REFER was forwarded with another CSeq. `dialog` is the dialog as matched
    for the NOTIFY's sender.
    """
    map_cseq = partial(cseq_before_forwarding, dialog.sender())
    for index, value in renumber_cseq_in_rack_and_event(forwarding_state.message, map_cseq).items():
        forwarding_state.header_changes().set_line_value(index, value)


def restore_response_cseq(tracker: DialogTracker, response: Message) -> Message:
    """Return a response that is forwarded statelessly, with its CSeq translated back to the number
    that the request's sender used.
    """
    dialog = tracker.match_dialog(response)
    if dialog is None:
        return response
    cseq = cseq_before_forwarding(dialog.recipient(), response.cseq)
    return response if cseq == response.cseq else copy_response_with_cseq(response, cseq)
