"""Lets a process wait until all workers use the latest data loaded from the database.

That data is the domains, addresses, dialplan or gateways. Workers normally check for new data once
a second, and a sync message makes them check at once. The message holds the address of a Unix
datagram socket. Each worker confirms by sending its worker index to that socket.
"""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from typing import Final

from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_internal_message

_WORKER_CONFIRMATION_TIMEOUT_S: Final = 5.0
_SYNC_REQUEST_RESEND_INTERVAL_S: Final = 0.25  # a full inbox or socket drops messages


def refresh_caches_in_all_workers(process_context: ChildProcessContext, message: InternalMessage) -> None:
    """Make all workers use the latest data loaded from the database, and wait until they confirm.

    `message` selects the data: either the gateways and routes, or the cached tables such as
    `domain` and `address`.

    A timeout is not an error, because a worker that does not confirm gets the data anyway. If the
    worker is being replaced, its replacement loads the data at startup. Otherwise its periodic
    check finds the data.
    """
    waiting = set(process_context.tables.worker_table.active_slots())
    deadline = time.monotonic() + _WORKER_CONFIRMATION_TIMEOUT_S
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("")  # the kernel assigns an abstract address
        receiver.settimeout(_SYNC_REQUEST_RESEND_INTERVAL_S)
        while waiting and time.monotonic() < deadline:
            for slot in waiting:
                send_internal_message(process_context, slot, message, receiver.getsockname())
            with suppress(TimeoutError):
                while waiting:
                    waiting.discard(int.from_bytes(receiver.recv(2), "little"))
            waiting &= set(process_context.tables.worker_table.active_slots())


def acknowledge_cache_refresh(process_context: ChildProcessContext, requester_address: bytes) -> None:
    """Confirm to the requesting process that this worker now uses the latest database tables or gateways.

    The confirmation is sent to the Unix socket at `requester_address`, without blocking.
    """
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with suppress(OSError), socket.socket(socket.AF_UNIX, kind) as sender:
        sender.sendto(process_context.index.to_bytes(2, "little"), requester_address)
