"""Where a phone sends its calls: what a 3xx says, and whether to believe it (RFC 3261 §8.1.3.4)."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from proxy.core.fork import Fork
from proxy.core.request import Outcome
from proxy.dialog.decoded import DialogRecord
from proxy.errors import BadMessage
from proxy.features.media.anchored_fork import AnchoredFork
from proxy.features.toll_fraud.payers import user_with
from proxy.registrar.domains import Domains
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri, uri_with

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest
    from proxy.features.gateways.failover import Tried

MOST = 1_000  # the weight of a Contact without any
REASON = re.compile(rb";\s*reason\s*=\s*\"?([a-z-]{1,20})", re.IGNORECASE)


async def follow(request: ProxyRequest, outcome: Outcome | Tried, at_most: int) -> Outcome | Tried:
    """What `request.follow()` does."""
    if not 300 <= outcome.status < 400 or outcome.response is None:
        return outcome
    domains = request.worker.registrar.rules.domains
    phone = give_up_redirections(request.context, request.tried)
    called, response, been = request.uri, outcome.response, request.been
    if been is None:
        been = request.been = []
    been.append(domains.aor(called))
    place = b""
    if phone is not None and len(been) <= at_most:
        place = next_place(response, phone, called, domains, been)
    if phone is None or not place:
        return ended(480)
    return await go_to(request, place, phone.aor, diversion(called, response), at_most)


async def go_to(
    request: ProxyRequest, place: bytes, owner: bytes, why: bytes, at_most: int
) -> Outcome | Tried:
    """Let the policy decide about another address, as a call by `owner`, whose binding redirected.

    Where that comes to nothing, the request is again what it was.
    """
    relay, before, forwarder = request.relaying, request.outcome, request.forwarder
    uri, changes, message = relay.request_uri, relay.changes, before_engines(request)
    changes = None if changes is None else changes.without(())  # as they are now
    referred_uri, relay.referred_uri = relay.referred_uri, place
    request.forwarder = user_with(request.worker, owner)
    name_forwarder(request, owner)
    relay.amended().add(b"Diversion", why)
    request.redirect(place)
    request.unplaced, was_tracked = 0, request.dialog is not None
    try:
        assert request.policy is not None
        await request.policy(request)
        if not was_tracked:  # the policy may have begun to track the call only now
            name_forwarder(request, owner)
        outcome = request.outcome
        if outcome is None or outcome is before:
            outcome = ended(request.unplaced or 480)
        elif not outcome.status:
            await outcome
        last = await follow(request, outcome, at_most)  # at the expense of who is called by now
    finally:
        request.forwarder, relay.referred_uri = forwarder, referred_uri
    if last.status >= 300:
        name_forwarder(request, b"" if forwarder is None else forwarder.aor)
        request.redirect(uri)
        relay.changes, relay.message = changes, message
        # Names that were changed stay among the originals: answers from there still bear them.
        for header, value in [*relay.originals.items()]:
            relay.rename(header, relay.amended().given(header) or value)
    return last


def before_engines(request: ProxyRequest) -> Message:
    """The request with the body that the policy has given it, and not what an engine made of it."""
    context, message = request.context, request.relaying.message
    if isinstance(context, AnchoredFork) and message in context.offers.values():
        return context.came
    return message


def name_forwarder(request: ProxyRequest, user: bytes) -> None:
    """Note in the call's record who pays for it from here on."""

    def name(record: DialogRecord) -> bool:
        record.forwarded_by = user
        return True

    if request.dialog is not None:
        request.dialog.change(name)


def next_place(
    response: Message, phone: Target, called: Uri, domains: Domains, been: list[bytes]
) -> bytes:
    """The most wanted address of a 3xx where the call has not been; empty: there is none.

    Many phones put their own host behind the number that somebody has typed in: ours is meant.
    """
    try:
        contacts = parse_contacts(response.headers(CONTACT))
        own = parse_uri(phone.uri).host
    except BadMessage:
        return b""
    for contact in sorted(contacts, key=lambda each: each.q if each.q >= 0 else MOST, reverse=True):
        try:
            uri = parse_uri(contact.uri.partition(b"?")[0])
            if uri.scheme == b"tel" or uri.host == own:
                uri = parse_uri(uri_with(called, uri.user, None, None))
            if domains.aor(uri) not in been:
                return uri.raw
        except (BadMessage, ValueError):
            continue
    return b""


def diversion(called: Uri, response: Message) -> bytes:
    """The value of Diversion (RFC 5806) for who has sent the call elsewhere, and why."""
    said = REASON.search(b",".join(response.named(b"Diversion")))
    return b"<%b>;reason=%b;counter=1" % (called.raw, said[1].lower() if said else b"unconditional")


def give_up_redirections(context: Fork | None, first: int) -> Target | None:
    """Let no caller hear of a 3xx; the phone that has sent it, of the branches from `first` on.

    None where that was none of our phones: who it speaks for is not known. Nor is any followed
    twice.
    """
    if context is None:
        return None
    chosen = context.chosen(first)
    is_new = 300 <= chosen.status < 400
    for branch in context.branches:
        if 300 <= branch.status < 400:
            branch.status, branch.response = 480, None
    return chosen.target if is_new and chosen.target.aor else None


def ended(status: int) -> Outcome:
    """The outcome where nobody was called."""
    outcome = Outcome()
    outcome.end(status)
    return outcome
