"""Lets the control process run a management command on the cluster's other nodes, and wait for the results.

The clusterer first waits until the peers have this node's table changes. It then sends the command, and returns all
outcomes in one datagram to a Unix socket of the requester. workers/clusterer/peer_commands.py is that side.
"""

from __future__ import annotations

import secrets
import socket
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple

import orjson

from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage, send_internal_message

PEER_ACK_TIMEOUT_S: Final = 2.0  # for the table changes, and again for the receipt of the command
PEER_RESULT_TIMEOUT_S: Final = 20.0
MAX_PEER_MESSAGE_BYTES: Final = 1 << 16
# A JSON-RPC request with this member comes from a peer: the control process runs it on this node only.
PEER_NODE_MEMBER: Final = "peer_node"
# Two methods of the control socket that are no public commands. The parameter of the first is a `CommittedChange`
# (workers/provisioning/confirmation.py), and the second returns the settings that need a restart.
APPLY_PROVISIONING_METHOD: Final = "apply_provisioning"
RUNNING_SETTINGS_METHOD: Final = "restart_only_settings"
_CLUSTERER_DELAY_S: Final = 3.0


class PeerRequest(NamedTuple):
    """A command for the peers. Without a `method`, they only have to acknowledge this node's table changes."""

    method: str = ""
    params: list[Any] | dict[str, Any] | None = None
    operator: str = ""  # for the peers' audit logs
    is_for_active_node: bool = False  # only for the peer on which the dialogs' sharing tag is active, if any
    lasting_key: str = ""  # this and `ends`: see workers/clusterer/lasting_commands.py
    ends: str = ""
    tag: str = ""  # for `is_for_active_node`: a sharing tag other than the dialogs'


class PeerOutcome(NamedTuple):
    """The end of a request on one peer."""

    node: int
    problem: str = ""  # why there is no response, such as "is unreachable"
    response: dict[str, Any] | None = None  # in JSON-RPC; None if there is a problem, or if there was no command
    may_have_run: bool = False

    def describe_failure(self) -> str:
        """Return why the change is not known to be in effect on the peer; empty if it is."""
        if self.problem:
            return f"node {self.node} {self.problem}" if self.node else self.problem
        error = (self.response or {}).get("error")
        return f"node {self.node}: {error['message']}" if error else ""


def ask_peers(process_context: ChildProcessContext, request: PeerRequest) -> list[PeerOutcome]:
    """Send a request to the peers and wait for the outcomes; there are none outside a cluster. This blocks."""
    if process_context.clusterer_mailbox is None:
        return []
    request_id = secrets.token_hex(16)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("")  # the kernel assigns an abstract address
        message = orjson.dumps([request_id, receiver.getsockname().hex(), list(request)])
        if len(message) > MAX_PEER_MESSAGE_BYTES:
            return [PeerOutcome(0, "the command is too long for the other nodes")]
        timeout_s = _CLUSTERER_DELAY_S + PEER_ACK_TIMEOUT_S + bool(request.method) * PEER_RESULT_TIMEOUT_S
        deadline = time.monotonic() + timeout_s
        if send_internal_message(process_context, CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage.PEER_COMMAND, message):
            with suppress(TimeoutError):
                while (remaining_s := deadline - time.monotonic()) > 0:
                    receiver.settimeout(remaining_s)
                    reply_id, _, outcomes = receiver.recv(2 * MAX_PEER_MESSAGE_BYTES).partition(b" ")
                    if reply_id == request_id.encode():
                        return [PeerOutcome(*fields) for fields in orjson.loads(outcomes)]
    return [PeerOutcome(0, "the clusterer process is not responding", may_have_run=True)]


def describe_failures(outcomes: list[PeerOutcome]) -> list[str]:
    """Return one text for each peer on which a change is not known to be in effect."""
    return [text for outcome in outcomes if (text := outcome.describe_failure())]
