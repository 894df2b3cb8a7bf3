"""Load shedding: which new requests an overloaded worker rejects (RFC 3261 §21.5.4).

It runs after transaction matching, so retransmissions of accepted requests are not affected. The
503 is stateless and has a Retry-After that varies per request.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import make_request
from proxy.errors import BadMessage
from proxy.limits import overload
from proxy.limits.counters import (
    SHED_ANSWERED,
    SHED_INVITES,
    SHED_LATE,
    SHED_OPTIONS,
    SHED_OTHERS,
    SHED_REFRESHES,
    SHED_REGISTERS,
)
from proxy.limits.overload import LoadShedder, shedding_hash
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

VERDICT_ADMIT = overload.VERDICT_ADMIT
VERDICT_REJECT = overload.VERDICT_REJECT
KIND_ESTABLISHED_CALL = overload.KIND_ESTABLISHED_CALL
KIND_NEW_REGISTER = overload.KIND_NEW_REGISTER
KIND_REGISTER_REFRESH = overload.KIND_REGISTER_REFRESH
KIND_OTHER_REQUEST = overload.KIND_OTHER_REQUEST
RETRY_AFTER_JITTER_MASK = 0xFFFF  # low half of the hash; the high half decides on admission

# BYE and similar methods without a To tag are not new work: the policy rejects them.
SHEDDING_CLASS_BY_METHOD = {
    "ACK": overload.KIND_ESTABLISHED_CALL,
    "BYE": overload.KIND_ESTABLISHED_CALL,
    "CANCEL": overload.KIND_ESTABLISHED_CALL,
    "INVITE": overload.KIND_NEW_INVITE,
    "OPTIONS": overload.KIND_OPTIONS,
    "PRACK": overload.KIND_ESTABLISHED_CALL,
    "REGISTER": overload.KIND_NEW_REGISTER,
    "UPDATE": overload.KIND_ESTABLISHED_CALL,
}
SHED_COUNTER_BY_CLASS = {
    overload.KIND_NEW_INVITE: SHED_INVITES,
    overload.KIND_OPTIONS: SHED_OPTIONS,
    overload.KIND_OTHER_REQUEST: SHED_OTHERS,
    overload.KIND_REGISTER_REFRESH: SHED_REFRESHES,
    overload.KIND_NEW_REGISTER: SHED_REGISTERS,
}


def reject_if_overloaded(
    worker: WorkerContext, message: Message, source: Address, listener: int
) -> bool:
    """Reject a new request if the worker is overloaded; return True if it was rejected.

    The rejection is counted. The sender gets a stateless 503 if the worker has time for it.
    """
    shedder = worker.load_shedder
    kind = classify_for_load_shedding(worker, message, source)
    request_hash = shedding_hash(message.data, shedder.hash_salt)
    verdict = shedder.decide_admission(kind, request_hash)
    if verdict == VERDICT_ADMIT or worker.emergency_matcher.matches_request(message):
        return False
    worker.counters.add(
        SHED_LATE if shedder.is_too_old_to_reject else SHED_COUNTER_BY_CLASS[kind], 1
    )
    if verdict == VERDICT_REJECT:
        worker.counters.add(SHED_ANSWERED, 1)
        make_request(worker, message, source, listener).reject(
            503, retry_after_header(shedder, request_hash)
        )
    return True


def retry_after_header(shedder: LoadShedder, random_bits: int) -> bytes:
    """Return the Retry-After header line for a 503 sent because of overload.

    The delay varies between the minimum and twice the minimum, so that clients do not all retry at
    once.
    """
    min_delay_s = shedder.retry_after
    return b"Retry-After: %d\r\n" % (
        min_delay_s + (random_bits & RETRY_AFTER_JITTER_MASK) % (min_delay_s + 1)
    )


def classify_for_load_shedding(worker: WorkerContext, message: Message, source: Address) -> int:
    """Return the priority class that decides whether a request is rejected under overload.

    The class follows from the method and the To tag. For a REGISTER, the location table is
    consulted to tell a refresh from a new registration.
    """
    kind: int = SHEDDING_CLASS_BY_METHOD.get(message.method, KIND_OTHER_REQUEST)
    if kind == KIND_NEW_REGISTER:
        return (
            KIND_REGISTER_REFRESH
            if _is_known_registrant(worker, message, source)
            else KIND_NEW_REGISTER
        )
    return KIND_ESTABLISHED_CALL if message.to_tag else kind


def _is_known_registrant(worker: WorkerContext, message: Message, source: Address) -> bool:
    """Return True if a REGISTER is for a registered AoR, or follows a recent digest challenge."""
    try:
        aor = worker.registrar.rules.domains.aor_key_for_uri(parse_uri(message.to_addr.uri))
        if worker.registrar.table.expires_at(aor):
            return True
        for feature in worker.features.responds_to_recent_challenge_hooks:
            if feature.responds_to_recent_challenge(message, source, worker.wall_ms):
                return True
        return False
    except BadMessage:
        return False
