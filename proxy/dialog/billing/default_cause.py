"""The cause that follows from a rejection's source and status code. A dialog record stores only other causes."""

from typing import Final

from proxy.dialog.billing import rejection_sources as sources
from proxy.limits import causes

_CAUSE_BY_REMOTE_STATUS: Final = {
    status: cause
    for cause, statuses in {
        causes.BUSY: (486, 600),
        causes.CALLER_ID_REJECTED: (428, 433, 436, 437, 438, 608),
        causes.CANCELLED: (487,),
        causes.CONNECTION_CLOSED: (430,),
        causes.DECLINED: (603, 607),
        causes.FORBIDDEN: (402, 403),
        causes.LOOP: (440, 482, 483),
        causes.MEDIA_MISMATCH: (415, 488, 606),
        causes.NO_ANSWER: (408, 480),
        causes.TRUNK_CREDENTIALS: (401, 407),
        causes.UNKNOWN_NUMBER: (404, 410, 484, 604),
    }.items()
    for status in statuses
}
_TRUNK_CAUSES: Final = (causes.FORBIDDEN, causes.REMOTE_ERROR, causes.TRUNK_CREDENTIALS, causes.UNKNOWN_NUMBER)
_CAUSE_BY_SOURCE: Final = {
    sources.REJECTED_AS_WRONG_USER: causes.WRONG_IDENTITY,
    sources.REJECTED_AT_SHUTDOWN: causes.SHUTDOWN,
    sources.REJECTED_BAD_REQUEST: causes.INVALID_REQUEST,
    sources.REJECTED_BY_AUTHENTICATION: causes.WRONG_PASSWORD,
    sources.REJECTED_BY_CALL_LIMIT: causes.CALL_LIMIT,
    sources.REJECTED_BY_OVERLOAD_CONTROL: causes.OVERLOAD,
    sources.REJECTED_BY_RATE_LIMIT: causes.RATE_LIMIT,
    sources.REJECTED_DATABASE_FAILURE: causes.DATABASE,
    sources.REJECTED_FORBIDDEN_TARGET: causes.FORBIDDEN_TARGET,
    sources.REJECTED_INTERNAL_ERROR: causes.POLICY_ERROR,
    sources.REJECTED_MEDIA_RELAY_FAILURE: causes.MEDIA_RELAY,
    sources.REJECTED_NO_ANSWER: causes.NO_ANSWER,
    sources.REJECTED_NO_GATEWAY: causes.NO_GATEWAY,
    sources.REJECTED_NO_REGISTERED_PHONE: causes.NOT_REGISTERED,
}


def default_cause(rejected_by: bytes, status: int) -> bytes:
    """Return the cause of a failure response, or b"" for a challenge that the caller can respond to."""
    if rejected_by and not rejected_by.startswith(sources.REMOTE_REJECTION_SOURCES):
        without_name = rejected_by.partition(b" ")[0] + b" "
        return _CAUSE_BY_SOURCE.get(rejected_by) or _CAUSE_BY_SOURCE.get(without_name, causes.POLICY_REJECTION)
    by_class = {3: causes.REDIRECTED, 5: causes.REMOTE_ERROR}.get(status // 100, causes.REMOTE_REJECTION)
    cause = _CAUSE_BY_REMOTE_STATUS.get(status, by_class)
    if not rejected_by and cause == causes.TRUNK_CREDENTIALS:
        return b""
    return causes.REMOTE_REJECTION if rejected_by == sources.REJECTED_BY_PHONE and cause in _TRUNK_CAUSES else cause
