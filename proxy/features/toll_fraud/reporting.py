"""The log line and the history event for a request that toll-fraud protection has denied."""

from __future__ import annotations

from proxy.core.relay import Relay
from proxy.dialog.ended_call import address_in
from proxy.shm.history import LONGEST, Event, EventKind


def report_denial(
    relay: Relay, refuser: bytes, status: int, detail: bytes, owner: bytes = b""
) -> None:
    """Log a denial and add it to the history. `owner` is the AoR of a denied binding.

    The event is separate from that of the call, which may still succeed on another branch.
    """
    worker, message = relay.worker, relay.message
    worker.log.warning(
        refuser.decode(),
        source=relay.source.host,
        method=message.method,
        call_id=message.call_id,
        user=owner or relay.account or message.from_uri,
        reason=detail,
    )
    if worker.log.remembers and message.method != "ACK":
        event = Event(
            EventKind.CALL,
            worker.wall_ms,
            relay.account or address_in(message.from_uri),
            owner or address_in(message.to_uri),
            relay.source.hostport,
            message.call_id,
            refuser,
            detail[:LONGEST],
            code=status,
        )
        worker.log.keep(event)
