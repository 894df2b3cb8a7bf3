"""The `[webhook]` section: the URL that receives events, and which events are sent."""

import base64
import binascii
from typing import Annotated, Final, Literal

from pydantic import AfterValidator, Field

from workers.settings.declaration import RELOADABLE
from workers.settings.push import validate_http_url
from workers.settings.value_types import Secret, SettingsSection, SizeInBytes, WholeNumber

EventName = Literal[
    "registered",
    "moved",
    "unregistered",
    "expired",
    "registration_refused",
    "call_started",
    "call_ended",
    "call_failed",
    "gateway_down",
    "gateway_up",
    "banned",
    "node_lost",
    "node_back",
    "emergency_call",
    "spending_alert",
]
# When each event is sent, and the fields of its `data`, for docs/webhook.md.
EVENT_DESCRIPTIONS: Final[dict[EventName, tuple[str, str]]] = {
    "registered": ("A new contact registers. Refreshes cause no event", "`aor`, `source`, `user_agent`"),
    "moved": ("A registered phone changes its address", "As for `registered`"),
    "unregistered": ("A phone unregisters", "As for `registered`"),
    "expired": ("A registration expires", "As for `registered`"),
    "registration_refused": (
        "A REGISTER is rejected. A rejection that recurs within four hours is sent once",
        "`aor`, `source`, `code`, `phrase`, `cause`, and `refused_by` with [the same values as in "
        "CDRs](billing.md#rejection-sources)",
    ),
    "call_started": (
        "A call is answered",
        "The [CDR fields](billing.md#cdr-fields) that are known at that time, including `billed_to`",
    ),
    "call_ended": ("An answered call ends", "The complete CDR; `billed_to` is the party to charge"),
    "call_failed": (
        "A call ends without being answered",
        "The CDR. A call that was rejected before dialog tracking began has only `call_id`, "
        "`caller`, `callee`, `source`, `code`, `phrase`, `refused_by`, `cause`, `gateways` and `number`",
    ),
    "gateway_down": ("A gateway goes down", "`gateway`, `reason`"),
    "gateway_up": ("A gateway comes back up", "`gateway`, and `reason` if it is down"),
    "banned": ("The flood guard bans an address", "`source`, and the duration in `seconds`"),
    "node_lost": ("A cluster node becomes unreachable from this node", "`peer`"),
    "node_back": ("It is reachable again", "`peer`"),
    "emergency_call": (
        "A user has dialled an emergency number. It is sent within a second, whether or not the call is answered",
        "`aor`, the dialled `number`, the user's `public_number` or else the name, `source`, `call_id`",
    ),
    "spending_alert": (
        "An account reaches its spending cap, or differs from its own past. [Each incident](spending.md#alerts) is "
        "sent once, by one node",
        "`account`, `reason`, a sentence in `text`, and the call's `source` address, `number` and `call_id`",
    ),
}
WEBHOOK_EVENT_NAMES: Final[tuple[EventName, ...]] = tuple(EVENT_DESCRIPTIONS)
_WEBHOOK_SECRET_PREFIX: Final = "whsec_"


def decode_webhook_secret(secret: str) -> bytes:
    """Decode a "whsec_" secret into the signing key. Raise ValueError if it is invalid."""
    try:
        key = base64.b64decode(secret.removeprefix(_WEBHOOK_SECRET_PREFIX), validate=True)
    except binascii.Error:
        key = b""
    if not secret.startswith(_WEBHOOK_SECRET_PREFIX) or len(key) < 16:
        raise ValueError("must be whsec_ followed by at least 16 bytes in base64: `openssl rand -base64 32`")
    return key


def _validate_secret(value: str) -> str:
    if value:
        decode_webhook_secret(value)
    return value


class WebhookSettings(SettingsSection):
    """Event delivery by webhook; see docs/webhook.md."""

    url: Annotated[
        Secret,
        AfterValidator(validate_http_url),
        Field(repr=False, examples=["https://user:password@example.com/events"]),
    ] = ""
    """URL to which events are posted. `"env:NAME"` and `"file:NAME"` read it from an environment variable or a file."""

    secret: Annotated[
        Secret, AfterValidator(_validate_secret), Field(repr=False, examples=["env:SIPHERD_WEBHOOK"]), RELOADABLE
    ] = ""
    """Signing key: `whsec_` followed by at least 16 bytes in base64. Empty: requests are not signed."""

    events: Annotated[tuple[EventName, ...], Field(min_length=1), RELOADABLE] = WEBHOOK_EVENT_NAMES
    """Event types to send."""

    batch: Annotated[WholeNumber, Field(ge=1, le=1_000), RELOADABLE] = 100
    """Maximum number of events per request."""

    queue_bytes: Annotated[SizeInBytes, Field(ge=1 << 20, le=1 << 30)] = 1 << 26
    """Size of the file that queues undelivered events. When it is full, the oldest events are dropped."""
