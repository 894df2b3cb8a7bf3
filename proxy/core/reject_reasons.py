"""CDR fields that say why a call was rejected and which route it took.

Policies need not set them. Any API call that denies a request (`join_profile`, `pipe`, `lookup` and
so on) stores its name in `request.refuser`, which is recorded with the response.
"""

from __future__ import annotations

from proxy.core.branch import Branch
from proxy.core.relay import Relay
from proxy.dialog.rejection_sources import (
    FORBIDDEN_TARGET,
    GATEWAY,
    KINDS,
    MEDIA,
    NO_ANSWER,
    NO_PHONE,
    PHONE,
    POLICY,
    SERVER,
)
from proxy.errors import BadMessage
from proxy.limits.counters import BY_NAME
from proxy.registrar.layout import DENIED
from proxy.registrar.lookup import Target
from proxy.sip.uri import parse_uri

# only these statuses are attributed to an empty lookup
OF_NO_PHONE = frozenset({404, 410, 480, 604})
LONGEST = 200  # maximum bytes kept of values from the network
COUNTERS = {
    kind.strip(): BY_NAME["sipherd:refusals_" + kind.decode().strip().replace(" ", "_")]
    for kind in KINDS
}

Told = dict[bytes, bytes]  # extension fields of a dialog record


def refusal(
    relay: Relay, branch: Branch | None, refuser: bytes, status: int, phrase: bytes
) -> Told:
    """Count a rejected call and return its CDR fields; `branch` is the branch tried, if any."""
    if refuser == NO_PHONE and status not in OF_NO_PHONE:
        refuser = POLICY
    told = {} if branch is None else way(relay, branch.target)
    if not refuser:
        refuser = POLICY if branch is None else decider(relay, branch)
    kind = refuser if refuser in COUNTERS else refuser.partition(b" ")[0]
    relay.worker.counters.add(COUNTERS[kind])
    return {**told, b"refuser": refuser[:LONGEST], b"phrase": phrase[:LONGEST]}


def failure(relay: Relay, branch: Branch) -> Told:
    """Count a branch failure that is forwarded upstream, and return its CDR fields."""
    phrase = b"" if branch.response is None else branch.response.reason
    return refusal(relay, branch, decider(relay, branch), branch.status, phrase)


def decider(relay: Relay, branch: Branch) -> bytes:
    """Return the cause of a branch's failure: a gateway, phone, server, media or no response."""
    target, client = branch.target, branch.client
    if target.provenance & DENIED:
        return FORBIDDEN_TARGET
    if branch.response is None or client is None:
        return NO_ANSWER if relay.has_media or branch.status != 503 else MEDIA
    for other, name in relay.brought or ():
        if other is target:
            return GATEWAY + name
    return PHONE if target.methods else SERVER + client.address.hostport


def way(relay: Relay, target: Target) -> Told:
    """Return the CDR fields for the gateways tried (`target`'s last) and the number sent."""
    told = {}
    if relay.brought is not None:
        tried = sorted(relay.brought, key=lambda one: one[0] is target)
        told[b"gateways"] = b" ".join(name for _, name in tried)
    try:
        number = b"" if target.methods else parse_uri(target.uri).user
    except BadMessage:
        number = b""
    return {**told, b"number": number[:LONGEST]} if number else told
