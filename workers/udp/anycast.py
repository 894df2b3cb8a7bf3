"""Other nodes at our address: what reaches us of a request that is under way there goes to them.

Our Via says which node has sent a request on. An INVITE that comes again, its CANCEL and the ACK of
a failure belong to the node that has made the call's record, later INVITEs within the call as well:
it repeats a failure until it has the ACK. Two may have sent one INVITE on; then the one that hears
the phone has it, and has changed the record last. As long as a policy waits there is no record, and
its node tells the others that it has the INVITE. Who brings one to its end while a phone has said
nothing tells them as well, for they may have heard that phone. A password belongs to the node that
has asked for it, which knows what the nonce has been used for. All else within a call any node can
do (proxy/dialog/replica.py).

Any other request may be sent on by several nodes. Its receiver answers all of them by the Via that
came first; who gets such an answer once more tells the others.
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
TRACKED: Final = b";did="  # in a Route of ours
SIDE: Final = b";th="  # in a Contact that stands for one side of a hidden call
BEHIND: Final = b";branch="
CANCELLED: Final = 487
UNTOLD: Final = -1  # in a node's place
LOOK_SECONDS: Final = 0.02
LOOKS: Final = 15  # for as long as news may take
MOST_EARLY: Final = 1_000
MOST_ELSEWHERE: Final = 10_000
LONGEST: Final = 5  # digits of a node's number
# The number of a node in a nonce (proxy/features/auth/nonce.py), and not in a cnonce.
ASKED_BY: Final = re.compile(rb'nonce(?<!cnonce)\s*=\s*"[0-9a-f]{12}([0-9a-f]{4})[0-9a-f]{28}"')


class Siblings:
    """Decides whose a datagram is, before this node looks at it."""

    def __init__(self, child: Child, worker: WorkerContext) -> None:
        self.child = child
        self.worker = worker
        self.own = child.config.node.id
        self.early = 0  # how many requests wait
        self.elsewhere: dict[bytes, int] = {}  # the node where a policy has an INVITE
        self.vias: list[bytes] = []  # ours, up to the number in them

    def learn_vias(self) -> None:
        """The worker has an identity, or another one."""
        own_end = len(b"%d" % self.own + BEHIND)
        self.vias = [via[5:-own_end] for via in self.worker.identity.vias]

    def takes(self, listener: int, sockaddr: bytes, data: bytes) -> bool:
        """Whether a datagram has gone to another node, or will once it is known to which."""
        is_response = data.startswith(RESPONSE)
        node = self.sender_of(listener, data) if is_response else self.whose(data)
        if node in (0, self.own):
            return False
        stray = Stray(listener, sockaddr, data)
        if node == UNTOLD:
            return Early(self, stray).wait()
        return self.pass_on(node, stray)

    def pass_on(self, node: int, stray: Stray) -> bool:
        """To another node, or to ours, where it comes to the worker that has the call."""
        message = node.to_bytes(2, "little") + stray.encode()
        return send_internal(self.child, CLUSTERER, STRAY, message)

    def tell(self, data: bytes) -> None:
        """Let all other nodes know of a request that waits here, or a response to spare."""
        if not send_internal(self.child, CLUSTERER, COPY, data):
            self.worker.counters.add(INBOX_FULL, 1)

    def hear(self, told: bytes) -> None:
        """What another node tells: it has a request, or ends one, or has an answer of ours."""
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
        """Another node has brought an INVITE to its end that was sent on from here as well."""
        invite = self.worker.layer.invite_of(cancel)
        fork = invite.user.context if invite and isinstance(invite.user, ServerRequest) else None
        if fork is not None and not fork.final_status:
            fork.reason = reason_lines(cancel)
            fork.give_away(CANCELLED, self.worker.now)

    def sender_of(self, listener: int, response: bytes) -> int:
        """Which node has sent the request of a response, 0 if that does not say it."""
        via = self.vias[listener]
        at = response.find(via)
        if at < 0:
            return 0
        digits = response[at + len(via) : at + len(via) + LONGEST + 1].partition(b";")[0]
        return int(digits) if digits.isdigit() and len(digits) <= LONGEST else 0

    def whose(self, request: bytes) -> int:
        """Which node a request goes to; 0: any may take it; UNTOLD: we shall hear of its call."""
        try:
            node = self.creator_of(request) if request.startswith(SET_UP) else 0
            if (
                node == 0
                and self.worker.features[TopologyHiding].used_by_policy
                and self.is_unheard(request)
            ):
                return UNTOLD
        except SipherdError:  # the core says what is wrong; here it would end the worker
            node = 0
        return node or asked_by(request)

    def is_unheard(self, request: bytes) -> bool:
        """Whether only the record of a hidden call says where this goes, which is not here yet."""
        message = parse(request)
        if not message.to_tag:
            return False
        names_us = SIDE in with_parameters(message.request_uri) or party_of(
            self.worker.signer, message.to_tag
        )
        return bool(names_us) and uncovered(self.worker, message) is None

    def creator_of(self, request: bytes) -> int:
        """Which node has sent an INVITE on, or will; 0: any may; UNTOLD: we shall hear of it."""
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
        """Whether a request whose call is not known here belongs to one all the same."""
        if message.method == "CANCEL":
            return self.worker.layer.invite_of(message) is None
        return message.method == "INVITE" and message.to_tag != b"" and TRACKED in message.data


class Early(Timed):
    """A request that was faster than the news of its call, for which it waits."""

    def __init__(self, siblings: Siblings, stray: Stray) -> None:
        self.siblings = siblings
        self.stray = stray
        self.looks = 0
        self.most_looks = LOOKS
        if stray.data.startswith(b"CANCEL "):  # an INVITE is told of when it has waited so long
            self.most_looks += round(siblings.worker.trying_after / LOOK_SECONDS)

    def wait(self) -> bool:
        """Whether there is room for it."""
        if self.siblings.early >= MOST_EARLY:
            return False
        self.siblings.early += 1
        self.look_again(self.siblings.worker.now)
        return True

    def look_again(self, now: float) -> None:
        """In a moment."""
        self.looks += 1
        self.siblings.worker.layer.timers.start(now, LOOK_SECONDS, self, 0)

    def fire(self, timer: int, now: float) -> None:
        """It goes to who has the call, or after a while to this node, which knows none."""
        node = self.siblings.whose(self.stray.data)
        if node == UNTOLD and self.looks < self.most_looks:
            self.look_again(now)
            return
        self.siblings.early -= 1
        self.siblings.pass_on(node if node > 0 else self.siblings.own, self.stray)


def is_end_of_set_up(message: Message, call: Dialog) -> bool:
    """Whether this is the ACK of the answer that has begun a call: nobody waits for it here."""
    first = get_u32(call.payload, AT_INVITE_CSEQ)
    return message.method == "ACK" and call.from_caller and message.cseq == first


def asked_by(request: bytes) -> int:
    """Which node has asked for the password that a request brings; 0: it brings none."""
    found = None if request.startswith(b"ACK ") else ASKED_BY.search(request)
    return 0 if found is None else int(found[1], 16)


def siblings_of(
    child: Child, worker: WorkerContext, before: Siblings | None = None
) -> Siblings | None:
    """None where this node has its addresses to itself; those `before` a reload stay."""
    if not child.config.cluster.anycast:
        return None
    siblings = before or Siblings(child, worker)
    siblings.learn_vias()
    worker.tell_nodes = siblings.tell
    worker.internal_messages[COPY] = siblings.hear
    return siblings
