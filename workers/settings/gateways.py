"""The `[gateways.NAME]` sections, which define gateway sets."""

import re
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, StrictBool, StrictStr

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.uri import parse_uri
from workers.settings.declaration import Takes
from workers.settings.value_types import (
    ListenAddress,
    Seconds,
    Secret,
    Section,
    Whole,
    WholeSeconds,
)

_NAME = re.compile(r"[A-Za-z0-9_.-]+")
_DIALLED = re.compile(r"[0-9A-Za-z+*#.-]*")
_HOST = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")
MOST = 1_000_000


def _name(value: str) -> str:
    if not _NAME.fullmatch(value) or len(value) > bounds.GATEWAY_NAME_BYTES:
        raise ValueError("is no name: use up to 64 letters, digits, and _ . -")
    return value


def checked_uri(value: str) -> str:
    """Validate a SIP URI, adding "sip:" if the scheme is missing. Raise ValueError if invalid."""
    value = value.strip().strip('<>"')  # accept the form used in headers
    uri = value if value.lower().startswith(("sip:", "sips:")) else f"sip:{value}"
    try:
        parse_uri(uri.encode())
    except BadMessage as error:
        raise ValueError(f'is no SIP URI ({error.reason}): write "sip:192.0.2.50:5060"') from None
    return uri


def checked_params(value: str) -> str:
    """Validate Contact header parameters such as ";reg-id=1". Raise ValueError if invalid."""
    value = value.strip()
    if value and not (value.startswith(";") and value.isprintable()):
        raise ValueError('are no parameters: write ";reg-id=1"')
    return value


def _uri_if_any(value: str) -> str:
    return checked_uri(value) if value else ""


def _prefix(value: str) -> str:
    if not _DIALLED.fullmatch(value):
        raise ValueError("is nothing that can be dialled")
    return value


def _own_name(value: str) -> str:
    host, colon, port = value.lower().partition(":")
    is_port = not colon or (port.isascii() and port.isdecimal() and 0 < int(port) < 65_536)
    if value and not (_HOST.fullmatch(host) and is_port):
        raise ValueError('is no host name with a port: write "sbc.example.com:5061"')
    return value.lower()


SipUri = Annotated[StrictStr, AfterValidator(_uri_if_any), Takes("SIP URI")]
GatewayName = Annotated[StrictStr, AfterValidator(_name)]


class GatewaySettings(Section):
    """Settings for one gateway in a gateway set."""

    uri: Annotated[
        StrictStr,
        AfterValidator(checked_uri),
        Takes("SIP URI"),
        Field(examples=["sip:192.0.2.50"]),
    ]
    """Its address. A host name is looked up for each call (SRV too)."""

    enabled: StrictBool = True
    """Use it. `ds_set_state`, `lb_status` and `dr_gw_status` change this while running."""

    weight: Annotated[Whole, Field(ge=0, le=MOST)] = 1
    """Twice the weight gets twice the calls."""

    priority: Annotated[Whole, Field(ge=0, le=MOST)] = 1
    """The lowest is tried first; the others serve when it fails or is full."""

    calls: Annotated[Whole, Field(ge=0, le=MOST)] = 0
    """Calls at a time; 0: any number."""

    per_second: Annotated[Whole, Field(ge=0, le=MOST)] = 0
    """New calls in any second; 0: any number."""

    prefix: Annotated[StrictStr, Field(max_length=32), AfterValidator(_prefix)] = ""
    """Digits put before the number, after `strip`."""

    strip: Annotated[Whole, Field(ge=0, le=64)] = 0
    """Digits taken off the number's front."""

    listener: Annotated[ListenAddress | None, Field(examples=["192.0.2.10:5060"])] = None
    """Send from this one of `[listen] udp`."""

    our_name: Annotated[StrictStr, AfterValidator(_own_name), Takes("host name and port")] = ""
    """Name by which it knows us, such as "sbc.example.com:5061". Contact and Record-Route have it
    instead of our address, and OPTIONS go there during calls too."""

    username: StrictStr = ""
    """Login, if it asks for one. It holds for this gateway in all sets, also those of a table."""

    password: Annotated[Secret, Field(repr=False)] = ""
    """Its password, or `"env:NAME"`, `"file:NAME"`; `0x` and an HA1 will do."""

    register_seconds: Annotated[WholeSeconds, Field(ge=0, le=86_400)] = 0
    """Register there for this long; 0: not at all."""

    aor: SipUri = ""
    """URI to register as. Empty: `username` at its host."""

    registrar: SipUri = ""
    """URI to register at, by way of `uri`. Empty: the domain of `aor`, or `uri`."""

    contact: SipUri = ""
    """URI at which we want to be called. Empty: the user of `aor` at our address."""

    contact_params: Annotated[StrictStr, AfterValidator(checked_params)] = ""
    """Parameters of this contact, such as `;reg-id=1`."""

    third_party_registrant: SipUri = ""
    """URI for From, if another one than `aor` registers."""

    attrs: Annotated[StrictStr, Field(max_length=255)] = ""
    """Text for the policy."""

    description: Annotated[StrictStr, Field(max_length=128)] = ""
    """Text for people."""

    @property
    def is_counted(self) -> bool:
        """True if the gateway needs dialog tracking, for its call limit or for CSeq adjustment."""
        return self.calls > 0 or self.username != ""


class GatewaySetSettings(Section):
    """A set of gateways; see docs/gateways.md."""

    order: Literal["weight", "free", "listed"] = "weight"
    """Which gateway is first: one drawn by weight, the one with the largest part of its capacity
    free (of more than four, the freer of two that are drawn), or the first of the file."""

    probe: Annotated[WholeSeconds, Field(ge=0, le=86_400)] = 30
    """Time between two OPTIONS to a gateway without calls. 0: only calls tell whether it is up."""

    silence: Annotated[Seconds, Field(ge=0.1, le=32)] = 4.0
    """Time for a first answer of any kind, before the next gateway is tried."""

    ringing_within: Annotated[Seconds, Field(ge=0, le=180)] = 0.0
    """Time for a call to ring, before the next gateway is tried; who rings goes on ringing, and the
    last one with room may take longer. 0: any time."""

    next_after_183: StrictBool = False
    """A 183 does not say that it rings: the next gateway may be tried after it."""

    keep_uri: StrictBool = False
    """Leave the Request-URI as it is, for registrars. Otherwise it gets the gateway's host."""

    table: Literal["", "dispatcher", "load_balancer", "dr_gateways", "registrant"] = ""
    """Take the gateways from this table of the database."""

    members: Annotated[dict[GatewayName, GatewaySettings], Takes("gateways")] = Field(
        default_factory=dict
    )
    """The gateways by name: up to 64 letters, digits, `_ . -`."""
