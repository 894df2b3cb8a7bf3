"""Anycast: passes each message to the node that has its transaction.

A response goes to the node named in this cluster's Via. A retransmitted INVITE, its CANCEL and the
ACK for a failure go to the node that created the dialog record, and so do re-INVITEs, because that
node retransmits a failure response until it gets the ACK. If two nodes forwarded the same INVITE,
the one that receives the callee's responses owns it and is the last to have changed the record.

While a policy is still waiting there is no record, so its node announces the INVITE to the others.
A node that ends an INVITE before a callee has responded announces that too, because the others may
have received that callee's responses. Digest credentials go to the node that issued the nonce,
which tracks its use. Any node can handle the other in-dialog requests (proxy/dialog/replica.py).

Any other request may be forwarded by several nodes. Its recipient sends every response by the first
Via it received; a node that gets such a response again passes it to the others.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from proxy.core.request import ServerRequest
from proxy.dialog.layout import AT_INVITE_CSEQ, AT_NODE, AT_OWNER
from proxy.dialog.states import DialogState
from proxy.dialog.topology_hiding import with_parameters
from proxy.errors import SipherdError
from proxy.features.stored_requests.request_store import key_of
from proxy.features.topology_hiding.b2bua_tags import party_of
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.features.topology_hiding.requests import uncovered
from proxy.limits.counters import INBOX_FULL
from proxy.shm.words import get_u16, get_u32
from proxy.sip.message import Message, parse
from proxy.sip.patching import reason_lines
from proxy.transaction.timers import Timed
from workers.runtime.anycast_messages import COPY, STRAY, Stray
from workers.runtime.internal_messages import CLUSTERER, send_internal

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.dialog.dialog import Dialog
    from workers.runtime.child import Child

RESPONSE: Final = b"SIP/2.0 "
SET_UP: Final = (b"CANCEL ", b"ACK ", b"INVITE ")
TRACKED: Final = b";did="  # in this server's Route header
SIDE: Final = b";th="  # in a Contact rewritten by topology hiding
BEHIND: Final = b";branch="
CANCELLED: Final = 487
UNTOLD: Final = -1  # pseudo node ID: the owner is not known yet
LOOK_SECONDS: Final = 0.02
LOOKS: Final = 15  # polls; covers the replication delay
MOST_EARLY: Final = 1_000
MOST_ELSEWHERE: Final = 10_000
LONGEST: Final = 5  # maximum digits of a node ID
# Matches the node ID in a nonce (proxy/features/auth/nonce.py), but not in a cnonce.
ASKED_BY: Final = re.compile(rb'nonce(?<!cnonce)\s*=\s*"[0-9a-f]{12}([0-9a-f]{4})[0-9a-f]{28}"')


class Siblings:
    """Decides which anycast node owns a datagram, before this node processes it."""

    def __init__(self, child: Child, worker: WorkerContext) -> None:
        self.child = child
        self.worker = worker
        self.own = child.config.node.id
        self.early = 0  # number of requests waiting for their dialog to replicate
        # INVITEs waiting in another node's policy, and that node
        self.elsewhere: dict[bytes, int] = {}
        self.vias: list[bytes] = []  # this node's Via values, up to the node ID

    def learn_vias(self) -> None:
        """Recompute the Via prefixes after the worker's identity has been set or changed."""
        own_end = len(b"%d" % self.own + BEHIND)
        self.vias = [via[5:-own_end] for via in self.worker.identity.vias]

    def takes(self, listener: int, sockaddr: bytes, data: bytes) -> bool:
        """Return True if a datagram was passed to another node or is held until its owner is
        known.
        """
        is_response = data.startswith(RESPONSE)
        node = self.sender_of(listener, data) if is_response else self.whose(data)
        if node in (0, self.own):
            return False
        stray = Stray(listener, sockaddr, data)
        if node == UNTOLD:
            return Early(self, stray).wait()
        return self.pass_on(node, stray)

    def pass_on(self, node: int, stray: Stray) -> bool:
        """Send a datagram through the clusterer to the owning worker on `node`, which may be this
        one.
        """
        message = node.to_bytes(2, "little") + stray.encode()
        return send_internal(self.child, CLUSTERER, STRAY, message)

    def tell(self, data: bytes) -> None:
        """Send all other nodes a copy of a request that waits here, or of a duplicate response."""
        if not send_internal(self.child, CLUSTERER, COPY, data):
            self.worker.counters.add(INBOX_FULL, 1)

    def hear(self, told: bytes) -> None:
        """Handle a copy from another node: an INVITE that it holds, a CANCEL or a response."""
        message = parse(told[2:])
        if not message.is_request:
            self.worker.layer.receive(message, self.worker.now)
            return
        if message.method == "CANCEL":
            self.end(message)
            return
        if len(self.elsewhere) == MOST_ELSEWHERE:
            del self.elsewhere[next(iter(self.elsewhere))]
        self.elsewhere[key_of(message)] = int.from_bytes(told[:2], "little")

    def end(self, cancel: Message) -> None:
        """Give up an INVITE that this node also forwarded, because another node has ended it."""
        invite = self.worker.layer.invite_of(cancel)
        fork = invite.user.context if invite and isinstance(invite.user, ServerRequest) else None
        if fork is not None and not fork.final_status:
            fork.reason = reason_lines(cancel)
            fork.give_away(CANCELLED, self.worker.now)

    def sender_of(self, listener: int, response: bytes) -> int:
        """Return the ID of the node named in a response's Via, or 0 if there is none."""
        via = self.vias[listener]
        at = response.find(via)
        if at < 0:
            return 0
        digits = response[at + len(via) : at + len(via) + LONGEST + 1].partition(b";")[0]
        return int(digits) if digits.isdigit() and len(digits) <= LONGEST else 0

    def whose(self, request: bytes) -> int:
        """Return the node that owns a request: 0 for any node, `UNTOLD` if not known yet."""
        try:
            node = self.creator_of(request) if request.startswith(SET_UP) else 0
            if (
                node == 0
                and self.worker.features[TopologyHiding].used_by_policy
                and self.is_unheard(request)
            ):
                return UNTOLD
        except SipherdError:  # the core reports the error; raising here would crash the worker
            node = 0
        return node or asked_by(request)

    def is_unheard(self, request: bytes) -> bool:
        """Return True if a request needs a topology-hidden dialog that has not replicated yet."""
        message = parse(request)
        if not message.to_tag:
            return False
        names_us = SIDE in with_parameters(message.request_uri) or party_of(
            self.worker.signer, message.to_tag
        )
        return bool(names_us) and uncovered(self.worker, message) is None

    def creator_of(self, request: bytes) -> int:
        """Return the node that handles an INVITE transaction: 0 for any, `UNTOLD` if not known
        yet.
        """
        tracker = self.worker.dialogs
        if tracker is None:
            return 0
        message = parse(request)
        found = tracker.of_invite(message, message.branch)
        if found is None:
            found = tracker.find(message)
            if found is not None and is_end_of_set_up(message, found):
                return 0
        if found is None:
            node = self.elsewhere.get(key_of(message), 0) if self.elsewhere else 0
            return node or (UNTOLD if self.is_early(message) else 0)
        by_owner = found.state in (DialogState.EARLY, DialogState.DELETED)
        return get_u16(found.payload, AT_OWNER if by_owner else AT_NODE)

    def is_early(self, message: Message) -> bool:
        """Return True if a CANCEL or re-INVITE must belong to a call that is not known here yet."""
        if message.method == "CANCEL":
            return self.worker.layer.invite_of(message) is None
        return message.method == "INVITE" and message.to_tag != b"" and TRACKED in message.data


class Early(Timed):
    """A request that arrived before its dialog was replicated, held until that happens."""

    def __init__(self, siblings: Siblings, stray: Stray) -> None:
        self.siblings = siblings
        self.stray = stray
        self.looks = 0
        self.most_looks = LOOKS
        if stray.data.startswith(b"CANCEL "):  # an INVITE is only announced after waiting this long
            self.most_looks += round(siblings.worker.trying_after / LOOK_SECONDS)

    def wait(self) -> bool:
        """Start holding the request; return False if too many are already held."""
        if self.siblings.early >= MOST_EARLY:
            return False
        self.siblings.early += 1
        self.look_again(self.siblings.worker.now)
        return True

    def look_again(self, now: float) -> None:
        """Schedule the next check for the request's owner."""
        self.looks += 1
        self.siblings.worker.layer.timers.start(now, LOOK_SECONDS, self, 0)

    def fire(self, timer: int, now: float) -> None:
        """Pass the request to its owner once known, or to this node after the last check."""
        node = self.siblings.whose(self.stray.data)
        if node == UNTOLD and self.looks < self.most_looks:
            self.look_again(now)
            return
        self.siblings.early -= 1
        self.siblings.pass_on(node if node > 0 else self.siblings.own, self.stray)


def is_end_of_set_up(message: Message, call: Dialog) -> bool:
    """Return True if a message is the caller's ACK for the 2xx to the initial INVITE."""
    first = get_u32(call.payload, AT_INVITE_CSEQ)
    return message.method == "ACK" and call.from_caller and message.cseq == first


def asked_by(request: bytes) -> int:
    """Return the ID of the node that issued the nonce in a request's credentials, or 0."""
    found = None if request.startswith(b"ACK ") else ASKED_BY.search(request)
    return 0 if found is None else int(found[1], 16)


def siblings_of(
    child: Child, worker: WorkerContext, before: Siblings | None = None
) -> Siblings | None:
    """Set up anycast routing, reusing `before` on a reload; return None without anycast."""
    if not child.config.cluster.anycast:
        return None
    siblings = before or Siblings(child, worker)
    siblings.learn_vias()
    worker.tell_nodes = siblings.tell
    worker.internal_messages[COPY] = siblings.hear
    return siblings
