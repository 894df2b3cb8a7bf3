"""Calls of which another node has yet to tell, while somebody here hangs up already."""

from __future__ import annotations

from proxy.dialog.decoded import DialogRecord, Leg, encode
from proxy.dialog.dialog import UNTOLD, Dialog, make_dialog
from proxy.dialog.layout import HEAD
from proxy.dialog.record import key_of
from proxy.dialog.states import DialogState
from proxy.dialog.store import DialogStore


def untold_call(
    store: DialogStore,
    call_id: bytes,
    caller: bytes,
    callee: bytes,
    from_caller: bool = True,
    did: bytes = b"",
) -> Dialog:
    """What stands for such a call: each change of it waits for the record, for some seconds.

    Without a did the tags may be the other way round.
    """
    key = key_of(call_id, caller)
    ringing = Leg(callee, state=DialogState.EARLY)
    payload = encode(DialogRecord(key, state=DialogState.EARLY, callees=[ringing]))
    call = make_dialog(store, key, payload, UNTOLD)
    call.did, call.leg, call.from_caller = did, HEAD, from_caller
    call.asked_ms = store.wall_ms
    return call
