"""Connected line updates: P-Asserted-Identity tells a phone whom it now talks to (RFC 5876).

Only registered phones get one. A carrier would pass a user's extension or mobile number on to an
outside caller, or reject a number that does not belong to the trunk.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ANONYMOUS_FROM
from proxy.dialog.bridge import CallPartyReference, is_party_still_in_call
from proxy.dialog.bridged import find_other_dialog_of_bridge
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG_INDEX
from proxy.dialog.record import read_leg_field
from proxy.dialog.tracker import DialogTracker
from proxy.features.b2bua.refer import transferee_name_addr
from proxy.features.dialog_tracking.identity import has_privacy_header, stored_caller_id_headers
from proxy.features.toll_fraud.parties import find_dialog_party
from proxy.sip.message import parse


def connected_line_header(tracker: DialogTracker, party: CallPartyReference, refer: bytes = b"") -> bytes:
    """Return a P-Asserted-Identity header line that names `party`, for display on the phone at the
    other end of the call.

    If `party` has been transferred away, the line names the party that has replaced it. The result
    is empty if the call no longer exists.

    `refer` is the REFER that transfers `party`, if any. The REFER's To header may supply the
    display name.
    """
    dialog: Dialog | None = tracker.get_dialog(party.dialog_key)
    if dialog is not None and not is_party_still_in_call(dialog.record(), party.is_caller):
        dialog = find_other_dialog_of_bridge(tracker, dialog)
        if dialog is not None:
            tag = read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)
            party = CallPartyReference(dialog.key, dialog.did, tag, not dialog.from_caller)
    if dialog is None:
        return b""
    record = dialog.record()
    if has_privacy_header(stored_caller_id_headers(dialog, party)):
        name_addr = ANONYMOUS_FROM
    elif record.answered_by_aor and not party.is_caller:
        name_addr = b"<sip:%b>" % record.answered_by_aor
    elif refer:
        name_addr = transferee_name_addr(parse(refer), record, party)
    elif party.is_caller:
        name_addr = b"<%b>" % (record.mangled_from_uri or record.from_uri)
    else:
        name_addr = b"<%b>" % record.to_uri
    return b"P-Asserted-Identity: %b\r\n" % name_addr


def should_send_connected_line_updates(worker: WorkerContext, record: DialogRecord, leg: Leg, is_caller: bool) -> bool:
    """Return True if a party is a registered phone, and so gets connected line updates."""
    return find_dialog_party(worker, record, leg, is_caller).binding is not None
