"""Extracts the user whose registration a response confirms."""

from __future__ import annotations

from loadtests.phones.wire import ReceivedSipMessage


def confirmed_users(response: ReceivedSipMessage) -> set[str]:
    """Return the user that a response confirms as registered, if it is a 200."""
    return {response.get("call-id").removeprefix("call-")} if response.status == 200 else set()
