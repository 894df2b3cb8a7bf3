"""Recognises the requests that make a phone do more than ring."""

from __future__ import annotations

from typing import Final

from proxy.features.access.permissions import Action
from proxy.features.policy_tools.auto_answer import asks_for_auto_answer
from proxy.sip.header_ids import EVENT
from proxy.sip.message import Message

# The event packages that only report a state. Vendors keep inventing commands, such as check-sync, resync and talk, so
# any other event counts as one.
_STATE_EVENTS: Final = frozenset(
    b"call-completion call-info conference consent-pending-additions dialog http-monitor keep-alive kpml line-seize "
    b"load-control message-summary presence refer reg telephone-event vq-rtcpxr".split()
)


def find_command(message: Message, is_in_call: bool = False) -> Action | None:
    """Return what a request would make a phone do, or None if it is harmless.

    `is_in_call` says that its dialog is known to be a call's, so that a SUBSCRIBE in it refreshes nothing but a REFER.
    """
    method = message.method
    if method == "REFER":
        return Action.REFER
    if method == "NOTIFY":
        events = list_event_packages(message)
        return None if events <= _STATE_EVENTS else Action.NOTIFY
    if method == "SUBSCRIBE":
        # Within a dialog, it is either a refresh, or a new subscription within a call.
        events = list_event_packages(message)
        is_new = not message.to_tag or b"dialog" in events or (is_in_call and events != {b"refer"})
        return Action.SUBSCRIBE if is_new else None
    return Action.AUTO_ANSWER if method in ("INVITE", "UPDATE") and asks_for_auto_answer(message) else None


def list_event_packages(message: Message) -> set[bytes]:
    """Return the packages of a request's Event headers, without the template for watcher information (RFC 3857)."""
    return {value.partition(b";")[0].strip().lower().removesuffix(b".winfo") for value in message.headers(EVENT)}
