"""Gateway affinity: sends a user's related requests, such as a retry after a digest challenge, to
the same gateway unless the policy passes its own `key` to `relay_to`.
"""

from __future__ import annotations

from typing import Final

from proxy.core.privacy import is_anonymous_uri
from proxy.errors import BadMessage
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.selection import ORDER_AS_LISTED, ORDER_BY_WEIGHT
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri, unescape_user

_MAX_CHALLENGED_CALL_IDS: Final = 10_000  # challenges that a worker remembers


def has_user_affinity(gateway_set: GatewaySet, method: str) -> bool:
    """Return True if a gateway set sends all of a user's `method` requests to one gateway.

    REGISTER requests have this affinity. Other methods have it only in a set with `keep_uri`. Such
    a set consists of registrars, and a user's calls must go to the registrar at which the user has
    registered.

    A set with the order `listed` needs no affinity for any method. A set with the order
    `free_slots` balances calls by load instead.
    """
    if gateway_set.selection_strategy == ORDER_AS_LISTED or not gateway_set.members:
        return False
    return method == "REGISTER" or (
        gateway_set.selection_strategy == ORDER_BY_WEIGHT and gateway_set.members[0].keeps_request_uri
    )


def follows_registrations(gateway_set: GatewaySet) -> bool:
    """Return True if a set, which must have members, consists of registrars and does not balance calls by load."""
    first = gateway_set.members[0]
    return first.keeps_request_uri and gateway_set.selection_strategy in (ORDER_AS_LISTED, ORDER_BY_WEIGHT)


def sender_username(request: Message) -> bytes:
    """Return the user name of a request's sender, or empty bytes if there is none. It is taken from
    To in a REGISTER and from From otherwise. For an anonymous sender, P-Preferred-Identity,
    P-Asserted-Identity or Contact is used.

    The domain is left out, because phones do not spell it the same way in all requests.
    """
    try:
        uri = parse_uri(request.to_uri if request.method == "REGISTER" else request.from_uri)
        if is_anonymous_uri(uri):
            fallbacks = [
                *request.named(b"P-Preferred-Identity"),
                *request.named(b"P-Asserted-Identity"),
                *request.headers(CONTACT),
            ]
            for value in fallbacks[:1]:
                uri = parse_uri(parse_name_addr(split_commas(value)[0]).uri)
    except (BadMessage, IndexError):
        return b""
    return unescape_user(uri.user)


class GatewayAuthChallengeTracker:
    """A table of which gateway last sent a digest challenge for each Call-ID.

    Only the gateway that issued a nonce accepts it, so the caller's authenticated retry must go
    there.
    """

    def __init__(self) -> None:
        self._gateway_by_call_id_hash: dict[int, str] = {}  # by hash, because a Call-ID can be long

    def record_challenge(self, call_id: bytes, gateway: Gateway) -> None:
        """Record that a gateway has challenged a request; a full table is cleared first."""
        if len(self._gateway_by_call_id_hash) >= _MAX_CHALLENGED_CALL_IDS:
            self._gateway_by_call_id_hash.clear()
        self._gateway_by_call_id_hash[hash(call_id)] = gateway.name

    def pop_challenging_gateway(self, call_id: bytes, gateway_set: GatewaySet) -> Gateway | None:
        """Return the gateway of a set that challenged this Call-ID, and remove the entry.

        The result is None if none of them did.
        """
        if not self._gateway_by_call_id_hash:
            return None
        name = self._gateway_by_call_id_hash.get(hash(call_id))
        for gateway in gateway_set.members if name else ():
            if gateway.name == name:
                del self._gateway_by_call_id_hash[hash(call_id)]
                return gateway
        return None
