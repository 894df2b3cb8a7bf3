"""Matching of a forked INVITE's branches to the early dialogs in its dialog record, and ending of those dialogs."""

from __future__ import annotations

from proxy.core.branch import Branch
from proxy.dialog.encoding.layout import LEG_FLAG_BYE_SEEN, LEG_FLAG_LOST_IN_CRASH
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.view import DialogView
from proxy.subscriptions.user_calls import normalize_contact


def branch_contact_and_destination(branch: Branch) -> tuple[bytes, bytes]:
    """Return the Request-URI of a branch and the address to which it was sent.

    Both are in the form that a dialog record uses for a callee's Contact and destination, so that a
    branch can be matched to its leg. The address is empty if the branch has no client transaction.
    """
    client, phone = branch.client_transaction, branch.target.remote_binding or branch.target
    return normalize_contact(phone.uri), b"" if client is None else client.address.hostport_with_uri_params


def is_ringing_via_another_node(record: DialogView, unresponsive_branches: list[Branch]) -> bool:
    """Return True if the callee of one of `unresponsive_branches` has an early dialog in `record`.
    That callee is then ringing, and its provisional response went through another cluster node.
    """
    phones = [branch_contact_and_destination(branch) for branch in unresponsive_branches]
    return any(
        leg.state == DialogState.EARLY
        and not leg.flags & LEG_FLAG_LOST_IN_CRASH
        and (normalize_contact(leg.contact), leg.address) in phones
        for leg in record.callees
    )


def mark_legs_lost_in_worker_crash(record: DialogView) -> bool:
    """Set `LEG_FLAG_LOST_IN_CRASH` on all callee legs of a dialog record, because the worker that
    had their transactions has crashed.

    Always return True, which tells `Dialog.update` to store the change.
    """
    for leg in record.callees:
        leg.flags |= LEG_FLAG_LOST_IN_CRASH
    return True


def end_early_dialogs_of_callee(
    record: DialogView, to_tag: bytes, contact_and_destination: tuple[bytes, bytes], now_ms: int
) -> bool:
    """End the early dialogs of one callee in a dialog record; return True if there were any.

    The callee is identified by `to_tag`, or by `contact_and_destination`, a pair of Contact
    and destination address.
    """
    early_legs = [leg for leg in record.callees if leg.state == DialogState.EARLY]
    ended_legs = [
        leg
        for leg in early_legs
        if leg.tag == to_tag or (normalize_contact(leg.contact), leg.address) == contact_and_destination
    ]
    for leg in ended_legs:
        leg.state = DialogState.DELETED
        if not leg.flags & LEG_FLAG_BYE_SEEN:  # otherwise it was answered through another node
            leg.ended_at_ms, leg.end_reason = now_ms, EndReason.FAILED
    return len(ended_legs) > 0
