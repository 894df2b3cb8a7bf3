"""Connected line updates: P-Asserted-Identity tells a phone whom it now talks to (RFC 5876).

Only registered phones get one. A carrier would pass a user's extension or mobile number on to an
outside caller, or reject a number that does not belong to the trunk.
"""

from __future__ import annotations

from proxy.core.forwarding import ANONYMOUS_FROM
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.feature_state.bridged import find_other_dialog_of_bridge
from proxy.dialog.tracker import DialogTracker
from proxy.features.b2bua.refer import transferee_name_addr
from proxy.features.dialog_tracking.call_setup.identity import has_privacy_header, stored_caller_id_headers


def connected_line_header(tracker: DialogTracker, party: CallPartyReference, display: bytes = b"") -> bytes:
    """Return a P-Asserted-Identity header line that names `party`, for display on the phone at the
    other end of the call.

    If `party` has been transferred away, the line names the party that has replaced it. The result
    is empty if the call no longer exists.

    `display` is a name and URI that may supply the display name.
    """
    dialog: Dialog | None = tracker.get_dialog(party.dialog_key)
    if dialog is not None and not dialog.party(party).is_in_call:
        dialog = find_other_dialog_of_bridge(tracker, dialog)
        if dialog is not None:
            party = dialog.recipient().reference
    if dialog is None:
        return b""
    if has_privacy_header(stored_caller_id_headers(dialog.party(party))):
        name_addr = ANONYMOUS_FROM
    elif dialog.answered_by_aor and not party.is_caller:
        name_addr = b"<sip:%b>" % dialog.answered_by_aor
    elif display:
        name_addr = transferee_name_addr(display, dialog, party)
    elif party.is_caller:
        name_addr = b"<%b>" % (dialog.mangled_from_uri or dialog.from_uri)
    else:
        name_addr = b"<%b>" % dialog.to_uri
    return b"P-Asserted-Identity: %b\r\n" % name_addr
