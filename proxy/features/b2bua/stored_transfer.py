"""Access to the state of a running transfer, which is stored in its dialog record."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference, TransferRequest, TransferState
from proxy.features.access.parties import find_binding_of
from proxy.features.b2bua.states import TransferEvent, next_transfer_step
from proxy.features.uac.change import Change, Outcome, Result, StoredStep
from proxy.features.uac.sdp_path import RelayPath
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
        self.leg = bridged_calls.legs.leg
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

    def modify(
        self, party: CallPartyReference, request: TransferRequest, change: Change, uses_link: bool = True
    ) -> None:
        """Send one of the transfer's re-INVITEs. It has no result if the transfer moves on while it waits.

        Only a registered phone gets the change's headers, which name its new peer.
        """
        step, on_result = TransferStep(self, request), change.on_result

        def report(result: Result) -> None:
            if result.outcome is not Outcome.NOT_SENT or step.is_current():
                on_result(result)

        found = self.bridged_calls.find_party(party) if change.headers else None
        if found is not None and find_binding_of(self.worker, found) is None:
            change.headers = b""
        change.step, change.path, change.on_result = step, RelayPath(self.worker, uses_link), report
        self.leg(party).modify(change)

    def answer(
        self, party: CallPartyReference, request: TransferRequest, sdp: bytes, on_done: Callable[[], object]
    ) -> None:
        """Answer the offer that `request` has asked a party for. An empty `sdp` holds the party."""
        self.leg(party).answer(sdp, RelayPath(self.worker), TransferStep(self, request), on_done)

    def mark_transferee_diverted(self, state: TransferState) -> None:
        """Store that the transferee has accepted the target's SDP, and so has left the transferor."""
        self.set_transfer_state_fields(moh_reinvite_cseq=state.transferee_reinvite_cseq or state.moh_reinvite_cseq)

    def end_music_on_hold(self) -> None:
        """End the call to the music-on-hold server, if there is one."""
        _, state = self.load_dialog_and_state()
        if state is not None and state.moh_call_key:
            self.bridged_calls.legs.end_own_call(state.moh_call_key)


class TransferStep(StoredStep):
    """One request of a transfer, in its stored state."""

    def __init__(self, transfer: PersistentTransfer, request: TransferRequest) -> None:
        self._transfer, self._request = transfer, request
        self._step = self._load_state().step

    def _load_state(self) -> TransferState:
        return self._transfer.load_dialog_and_state()[1] or TransferState()

    def load(self) -> int:
        """Return the request's CSeq."""
        return int(getattr(self._load_state(), self._request.value))

    def store(self, cseq: int) -> bool:
        """Store the request's CSeq."""
        return self._transfer.set_transfer_state_fields(**{self._request.value: cseq})

    def store_answer(self, sdp: bytes) -> bool:
        """Store an answer to the transferee; no other is repeated after a crash."""
        if self._request is not TransferRequest.ASK_TRANSFEREE:
            return True
        return self._transfer.set_transfer_state_fields(interim_answer_sdp=sdp, moh_reinvite_cseq=self.load())

    def is_current(self) -> bool:
        """Return True if the transfer is still at the step that has made the request."""
        return self._load_state().step == self._step != b""

    def may_send(self) -> bool:
        """Return False also after a BYE, which no re-INVITE may follow (RFC 3261 §15.1.1)."""
        return self.is_current() and not self._load_state().is_call_ending

    def is_abandoned(self) -> bool:
        """Return True if the transfer has ended."""
        return not self._load_state().step


def apply_transfer_event(transfer_state: TransferState, event: TransferEvent) -> bool:
    """Advance the state machine in `transfer_state` by `event`; return False if its current state ignores the event."""
    step = next_transfer_step(transfer_state.step, event)
    if step is not None:
        transfer_state.step = step
    return step is not None
