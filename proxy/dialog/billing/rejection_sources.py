"""Values of the CDR field `refused_by`: the sources of a call's rejection.

docs/billing.md explains each value.
"""

from typing import Final

REJECTED_BY_PHONE: Final = b"phone"
REJECTED_BY_GATEWAY: Final = b"gateway "
REJECTED_BY_REMOTE_SERVER: Final = b"server "
REJECTED_NO_ANSWER: Final = b"no answer"
REJECTED_NO_REGISTERED_PHONE: Final = b"no phone"
REJECTED_NO_GATEWAY: Final = b"no gateway"
REJECTED_BY_CALL_LIMIT: Final = b"limit "
REJECTED_BY_RATE_LIMIT: Final = b"pipe "
REJECTED_BY_AUTHENTICATION: Final = b"password"
REJECTED_AS_WRONG_USER: Final = b"other user"
REJECTED_DATABASE_FAILURE: Final = b"database"
REJECTED_BY_OVERLOAD_CONTROL: Final = b"overload"
REJECTED_MEDIA_RELAY_FAILURE: Final = b"media"
REJECTED_BAD_REQUEST: Final = b"request"
REJECTED_INTERNAL_ERROR: Final = b"fault"
REJECTED_BY_POLICY: Final = b"policy"
REJECTED_FORBIDDEN_TARGET: Final = b"forbidden target"
REJECTED_AT_SHUTDOWN: Final = b"shutdown"
# appears only in the history, because it does not end a call
REJECTED_FORBIDDEN_REFER: Final = b"forbidden REFER"

REJECTION_SOURCES: Final = (
    *(
        REJECTED_BY_PHONE,
        REJECTED_BY_GATEWAY,
        REJECTED_BY_REMOTE_SERVER,
        REJECTED_NO_ANSWER,
        REJECTED_NO_REGISTERED_PHONE,
        REJECTED_NO_GATEWAY,
        REJECTED_BY_CALL_LIMIT,
        REJECTED_BY_RATE_LIMIT,
        REJECTED_BY_AUTHENTICATION,
        REJECTED_AS_WRONG_USER,
    ),
    *(
        REJECTED_DATABASE_FAILURE,
        REJECTED_BY_OVERLOAD_CONTROL,
        REJECTED_MEDIA_RELAY_FAILURE,
        REJECTED_BAD_REQUEST,
        REJECTED_INTERNAL_ERROR,
        REJECTED_BY_POLICY,
        REJECTED_FORBIDDEN_TARGET,
        REJECTED_AT_SHUTDOWN,
    ),
)
# all other rejections come from this server
REMOTE_REJECTION_SOURCES: Final = (REJECTED_BY_PHONE, REJECTED_BY_GATEWAY, REJECTED_BY_REMOTE_SERVER)
