"""Load shedding: which new requests an overloaded worker rejects (RFC 3261 §21.5.4).

It runs after transaction matching, so retransmissions of accepted requests are not affected. The
503 is stateless and has a Retry-After that varies per request.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import make_proxy_request
from proxy.dialog.billing.rejection_sources import REJECTED_BY_OVERLOAD_CONTROL
from proxy.errors import BadMessage
from proxy.limits import overload
from proxy.limits.counters import (
    SHED_AFTER_LONG_QUEUEING,
    SHED_INVITES,
    SHED_OPTIONS,
    SHED_OTHER_REQUESTS,
    SHED_REGISTER_REFRESHES,
    SHED_REGISTERS,
    SHED_WITH_503,
)
from proxy.limits.overload import LoadShedder, load_shedding_hash
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

VERDICT_ADMIT = overload.VERDICT_ADMIT
VERDICT_REJECT = overload.VERDICT_REJECT
REQUEST_KIND_ESTABLISHED_CALL = overload.REQUEST_KIND_ESTABLISHED_CALL
REQUEST_KIND_NEW_REGISTER = overload.REQUEST_KIND_NEW_REGISTER
REQUEST_KIND_REGISTER_REFRESH = overload.REQUEST_KIND_REGISTER_REFRESH
REQUEST_KIND_OTHER = overload.REQUEST_KIND_OTHER
_RETRY_AFTER_JITTER_MASK = 0xFFFF  # low half of the hash; the high half decides on admission

# BYE and similar methods without a To tag are not new work: the policy rejects them.
REQUEST_KIND_BY_METHOD = {
    "ACK": overload.REQUEST_KIND_ESTABLISHED_CALL,
    "BYE": overload.REQUEST_KIND_ESTABLISHED_CALL,
    "CANCEL": overload.REQUEST_KIND_ESTABLISHED_CALL,
    "INVITE": overload.REQUEST_KIND_NEW_INVITE,
    "OPTIONS": overload.REQUEST_KIND_OPTIONS,
    "PRACK": overload.REQUEST_KIND_ESTABLISHED_CALL,
    "REGISTER": overload.REQUEST_KIND_NEW_REGISTER,
    "UPDATE": overload.REQUEST_KIND_ESTABLISHED_CALL,
}
_REJECTION_COUNTER_BY_REQUEST_KIND = {
    overload.REQUEST_KIND_NEW_INVITE: SHED_INVITES,
    overload.REQUEST_KIND_OPTIONS: SHED_OPTIONS,
    overload.REQUEST_KIND_OTHER: SHED_OTHER_REQUESTS,
    overload.REQUEST_KIND_REGISTER_REFRESH: SHED_REGISTER_REFRESHES,
    overload.REQUEST_KIND_NEW_REGISTER: SHED_REGISTERS,
}


def reject_if_overloaded(worker: WorkerContext, message: Message, source: Address, listener: int) -> bool:
    """Reject a new request if the worker is overloaded; return True if it was rejected.

    The rejection is counted. The sender gets a stateless 503 if the worker has time for it.
    """
    shedder = worker.load_shedder
    kind = classify_for_load_shedding(worker, message, source)
    request_hash = load_shedding_hash(message.data, shedder.hash_salt)
    verdict = shedder.decide_admission(kind, request_hash)
    if verdict == VERDICT_ADMIT or worker.emergency_call_matcher.matches_request(message):
        return False
    worker.counters.add(
        SHED_AFTER_LONG_QUEUEING if shedder.is_message_too_old_for_503 else _REJECTION_COUNTER_BY_REQUEST_KIND[kind], 1
    )
    if verdict == VERDICT_REJECT:
        worker.counters.add(SHED_WITH_503, 1)
        request = make_proxy_request(worker, message, source, listener)
        request.rejected_by = REJECTED_BY_OVERLOAD_CONTROL
        request.reject(503, retry_after_header(shedder, request_hash))
    return True


def retry_after_header(shedder: LoadShedder, random_bits: int) -> bytes:
    """Return the Retry-After header line for a 503 sent because of overload.

    The delay varies between the minimum and twice the minimum, so that clients do not all retry at
    once.
    """
    min_delay_s = shedder.retry_after
    return b"Retry-After: %d\r\n" % (min_delay_s + (random_bits & _RETRY_AFTER_JITTER_MASK) % (min_delay_s + 1))


def classify_for_load_shedding(worker: WorkerContext, message: Message, source: Address) -> int:
    """Return the priority class that decides whether a request is rejected under overload.

    The class follows from the method and the To tag. For a REGISTER, the location table is
    consulted to tell a refresh from a new registration.
    """
    kind: int = REQUEST_KIND_BY_METHOD.get(message.method, REQUEST_KIND_OTHER)
    if kind == REQUEST_KIND_NEW_REGISTER:
        return (
            REQUEST_KIND_REGISTER_REFRESH
            if _is_known_registrant(worker, message, source)
            else REQUEST_KIND_NEW_REGISTER
        )
    return REQUEST_KIND_ESTABLISHED_CALL if message.to_tag else kind


def _is_known_registrant(worker: WorkerContext, message: Message, source: Address) -> bool:
    """Return True if a REGISTER deserves priority under overload.

    That is so if its AoR is already registered, or if it carries credentials for a recent digest
    challenge.
    """
    try:
        aor = worker.registrar.rules.domains.aor_key_for_uri(parse_uri(message.to_addr.uri))
        if worker.registrar.location_table.expires_at(aor):
            return True
        for feature in worker.features.hooks_for_has_credentials_with_fresh_nonce:
            if feature.has_credentials_with_fresh_nonce(message, source, worker.wall_ms):
                return True
        return False
    except BadMessage:
        return False
