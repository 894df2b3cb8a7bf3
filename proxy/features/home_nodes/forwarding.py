"""Phones that only another node reaches: by a connection, or because their NAT admits no other.

A binding has its node of origin. Where that belongs to another home, the request goes to the
home's address with the Request-URI as it is, and a Route that is signed for this call. There it is
for the phones that registered there, and for nobody else, so that it never comes back. Who sent it
has asked for the password, counted the call and told the policy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, Handler
from proxy.core.next_hop.flows import is_reachable
from proxy.core.signing.signer import Signer
from proxy.registrar.lookup import Target, target_for
from proxy.sip.header_ids import RECORD_ROUTE, ROUTE
from proxy.sip.message import Message

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

PARAM = b";home="
WOKEN = b";woken="  # in a Request-URI: the name of the only phone that is meant
TRACKED_ELSEWHERE = b"0"  # no dialog has this did: whoever comes by our Route belongs to none here
SILENCE = 2.0  # seconds: a home that lives says 100 to an INVITE within 200 ms


class Homes(Feature):
    """The homes of a cluster's nodes: `own` is this node's, `others` says that of each other."""

    def __init__(self, signer: Signer, own: bytes, others: dict[int, bytes]) -> None:
        self.signer = signer
        self.own = own
        self.others = others

    def on_foreign_route(self, request: Any) -> None:
        """Mark a request that another home has forwarded to this one."""
        request.from_home = self.vouches_for(request.message)

    def on_request(self, request: Any, policy: Handler) -> Handler | None:
        """Bypass the policy for a request that another home has already routed."""
        return deliver if request.from_home else policy

    def select_contacts(self, request: Any, called: bytes, contacts: list[Target]) -> list[Target]:
        """The same phones, those of another home by one target that leads there."""
        best: dict[bytes, int] = {}
        here: list[Target] = []
        for target in contacts:
            home = self.others.get(target.origin, b"")
            if home:
                best[home] = max(best.get(home, -1), target.q)
            else:
                here.append(target)
        if not best or request.from_home:
            return here
        for home, q in best.items():
            here.append(self._towards(home, q, request.message, called))
        here.sort(key=_preference)
        return here

    def towards(self, message: Message, called: bytes, phone: Target) -> Target | None:
        """The way to a single phone that has woken up at another home; None: it is at ours."""
        home = self.others.get(phone.origin, b"")
        if not home or phone.sleeper is None:
            return None
        return self._towards(home, phone.q, message, called + WOKEN + phone.sleeper.name)

    def _towards(self, home: bytes, q: int, message: Any, called: bytes) -> Target:
        target = target_for(called)
        target.path = b"<sip:" + home + b";lr" + PARAM + self._mac(message, home) + b">"
        target.q = q
        target.silence = SILENCE
        return target

    def vouches_for(self, message: Message) -> bool:
        """Whether another home of ours has sent this request here."""
        wanted = PARAM + self._mac(message, self.own) + b">"
        return wanted in b",".join(message.values(ROUTE))

    def _mac(self, message: Any, home: bytes) -> bytes:
        """No time is in it: the same request has the same branch, whoever sends it (R4).

        `message` is any that has a Call-ID and a tag: a request of a policy's own is none yet.
        """
        return self.signer.route_cookie(message.call_id, message.from_tag, b"home:" + home)


def still_there(worker: WorkerContext, phones: list[Target]) -> list[Target]:
    """The phones that are reached from here or another home, or can be woken."""
    homes = worker.features.get(Homes)
    others = {} if homes is None else homes.others
    return [
        phone
        for phone in phones
        if phone.sleeper or phone.origin in others or is_reachable(worker, phone)
    ]


def _preference(target: Target) -> int:
    return -target.q


async def deliver(request: ProxyRequest) -> None:
    """What a request gets that another home has sent, in the place of the policy."""
    if request.message.has(RECORD_ROUTE):
        request.record_route()
        request.relaying.did = TRACKED_ELSEWHERE
    targets = request.lookup()
    woken = request.uri.param(b"woken")
    if woken:
        targets = [each for each in targets if each.sleeper and each.sleeper.name == woken]
    if targets:
        request.relay(targets)
    else:
        request.reply(480)
