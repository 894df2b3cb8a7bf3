"""A placeholder `Dialog` for a call whose record has not yet been replicated to this node. It lets
the node handle an in-dialog request, such as a BYE, that arrives before the record.
"""

from __future__ import annotations

from proxy.dialog.dialog import NOT_YET_REPLICATED_SENTINEL, Dialog, make_dialog
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.encoding.header import leg_offset_at
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.states import DialogState
from proxy.dialog.store import DialogStore


def make_placeholder_for_unreplicated_dialog(
    store: DialogStore,
    call_id: bytes,
    caller_tag: bytes,
    callee_tag: bytes,
    from_caller: bool = True,
    dialog_id: bytes = b"",
    cseq_shift: int = 0,
) -> Dialog:
    """Return a stand-in `Dialog` for a call whose record has not yet been replicated to this node.

    An ACK or BYE that is reported to the stand-in is kept and applied to the record later
    (deferred_messages.py); other changes are ignored. Without a dialog ID, the caller's and the
    callee's tags may be given in either order.
    """
    key = dialog_key(call_id, caller_tag)
    early_leg = LegRecord(callee_tag, state=DialogState.EARLY, proxy_cseq_to_callee=cseq_shift)
    payload = encode_dialog_record(DialogRecord(key, state=DialogState.EARLY, callees=[early_leg]))
    dialog = make_dialog(store, key, payload, NOT_YET_REPLICATED_SENTINEL)
    dialog.did, dialog.callee_leg_offset, dialog.from_caller = (dialog_id, leg_offset_at(0), from_caller)
    dialog.bye_received_ms = store.wall_ms
    return dialog
