"""Values of the CDR field `refused_by`: the sources of a call's rejection.

docs/billing.md explains each value.
"""

from typing import Final

PHONE: Final = b"phone"
GATEWAY: Final = b"gateway "
SERVER: Final = b"server "
NO_ANSWER: Final = b"no answer"
NO_PHONE: Final = b"no phone"
NO_GATEWAY: Final = b"no gateway"
LIMIT: Final = b"limit "
RATE_LIMIT: Final = b"pipe "
PASSWORD: Final = b"password"
OTHER_USER: Final = b"other user"
DATABASE: Final = b"database"
OVERLOAD: Final = b"overload"
MEDIA: Final = b"media"
REQUEST: Final = b"request"
INTERNAL_ERROR: Final = b"fault"
POLICY: Final = b"policy"
FORBIDDEN_TARGET: Final = b"forbidden target"
FORBIDDEN_REFER: Final = b"forbidden REFER"  # only in the history: it ends no call

REJECTION_SOURCES: Final = (
    *(
        PHONE,
        GATEWAY,
        SERVER,
        NO_ANSWER,
        NO_PHONE,
        NO_GATEWAY,
        LIMIT,
        RATE_LIMIT,
        PASSWORD,
        OTHER_USER,
    ),
    *(DATABASE, OVERLOAD, MEDIA, REQUEST, INTERNAL_ERROR, POLICY, FORBIDDEN_TARGET),
)
REMOTE_SOURCES: Final = (PHONE, GATEWAY, SERVER)  # all other rejections come from this server
