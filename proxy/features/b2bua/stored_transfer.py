"""Access to the state of a running transfer, which is stored in its dialog record."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from proxy.dialog.bridge import CallPartyReference, TransferState
from proxy.dialog.dialog import Dialog
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua.states import TransferEvent, next_transfer_step
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.features.b2bua.bridged_calls import BridgedCalls

TransferStateUpdate = Callable[[Dialog, TransferState], bool]


class PersistentTransfer(TimerOwner):
    """Base class of `Transfer` with the methods that read and update the state of a call transfer.
    That `TransferState` is stored in the dialog record, in shared memory.

    `dialog_key` identifies the dialog in which the transfer was requested.
    """

    def __init__(self, bridged_calls: BridgedCalls, dialog_key: bytes) -> None:
        self.bridged_calls = bridged_calls
        self.worker = bridged_calls.worker
        self.in_dialog_sender = bridged_calls.in_dialog_sender
        self.dialog_key = dialog_key
        # if True, a stored state in the dialog belongs to a later transfer
        self.is_detached_from_stored_state = False
        self.has_write_failed = False  # the last change met a full or locked table

    def load_dialog(self) -> Dialog | None:
        """Return the current state of the dialog in which the transfer was requested."""
        return self.bridged_calls.load_dialog(self.dialog_key)

    def load_dialog_and_state(self) -> tuple[Dialog | None, TransferState | None]:
        """Return the dialog of this transfer and the `TransferState` stored in it.

        Either is None if it no longer exists.
        """
        dialog = self.load_dialog()
        return (
            dialog,
            None if dialog is None or self.is_detached_from_stored_state else dialog.transfer,
        )

    def update_stored_state(self, change: TransferStateUpdate, retries: bool = False) -> bool:
        """Apply `change` atomically to the stored `TransferState` and its dialog record.

        Return False if nothing changed. With `retries`, a failed write is repeated later.
        """
        dialog = self.load_dialog()

        def edit(record: Dialog) -> bool:
            if not record.transfer_state:
                return False
            transfer_state = TransferState.decode(record.transfer_state)
            return change(record, transfer_state) and self.bridged_calls.store_transfer_and_update_timers(
                record, transfer_state
            )

        self.has_write_failed = False
        if dialog is None or self.is_detached_from_stored_state:
            return False
        is_stored = bool(dialog.commit_change(edit, (dialog,), retries))
        self.has_write_failed = dialog.commit_failed
        return is_stored

    def repeat_if_unwritten(self, step: Callable[..., object], *arguments: object) -> bool:
        """Take a step of the transfer again later if its write has just failed. Return True in that case."""
        if self.has_write_failed:
            self.bridged_calls.dialog_tracker.store.queue_commit_retry(partial(step, *arguments))
        return self.has_write_failed

    def set_transfer_state_fields(self, **values: bytes | int) -> bool:
        """Set the fields given as keyword arguments in the `TransferState` in the dialog record.

        Return False if nothing was stored. Without arguments the state is rewritten unchanged,
        which shows other workers that the transfer is still being handled.
        """

        def set_fields(record: Dialog, transfer_state: TransferState) -> bool:
            for name, value in values.items():
                setattr(transfer_state, name, value)
            return True

        return self.update_stored_state(set_fields, retries=True)

    def advance_state_machine(self, event: TransferEvent, **values: bytes | int) -> bool:
        """Apply an event to the transfer's state machine, and store the resulting state (its
        `step`) in the dialog record.

        `values` are other `TransferState` fields to set too. Return False if the event is ignored
        at the current step.
        """

        def apply_event(record: Dialog, transfer_state: TransferState) -> bool:
            if not apply_transfer_event(transfer_state, event):
                return False
            for name, value in values.items():
                setattr(transfer_state, name, value)
            return True

        return self.update_stored_state(apply_event)

    def end_music_on_hold(self) -> None:
        """End the call to the music-on-hold server, if there is one."""
        _, transfer_state = self.load_dialog_and_state()
        dialog = (
            self.bridged_calls.load_dialog(transfer_state.moh_call_key)
            if transfer_state is not None and transfer_state.moh_call_key
            else None
        )
        if dialog is None or not dialog.is_live:
            return
        answered_tags = [leg.tag for leg in dialog.callees if leg.is_confirmed]
        # a worker crashed before sending the ACK
        if answered_tags and dialog.state == DialogState.CONFIRMED_NA:
            self.bridged_calls.send_ack_and_bye_for_unwanted_2xx(dialog.key, answered_tags[0])
        else:
            self.bridged_calls.end_call(dialog.key, EndReason.DOWNSTREAM_BYE)


def apply_transfer_event(transfer_state: TransferState, event: TransferEvent) -> bool:
    """Advance the state machine in `transfer_state` by `event`; return False if its current state ignores the event."""
    step = next_transfer_step(transfer_state.step, event)
    if step is not None:
        transfer_state.step = step
    return step is not None


def find_transferee(dialog: Dialog, transfer_state: TransferState) -> CallPartyReference:
    """Return the `CallPartyReference` (dialog key, tag and role) that identifies a transfer's transferee.

    The transferee is the transferor's peer. After an earlier transfer it may be in the dialog that
    is bridged to `dialog`.
    """
    bridge = dialog.bridge
    if (
        bridge is not None
        and bridge.bridged_call_reference is not None
        and bridge.has_caller_left != transfer_state.transferor_is_caller
    ):
        return bridge.bridged_call_reference.opposite_party
    return CallPartyReference(
        dialog.key, dialog.did, transfer_state.callee_tag, not transfer_state.transferor_is_caller
    )
