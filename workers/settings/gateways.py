"""The `[gateways.NAME]` sections, which define gateway sets."""

import re
from ipaddress import IPv4Address
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, StrictBool, StrictStr, model_validator

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.limits.source_keys import Network
from proxy.sip.uri import parse_uri
from workers.settings.declaration import SettingUnitAnnotation
from workers.settings.value_types import (
    ListenAddress,
    NetworkAddress,
    Seconds,
    Secret,
    SettingsSection,
    WholeNumber,
    WholeSeconds,
)

_GATEWAY_NAME_PATTERN = re.compile(r"[A-Za-z0-9_.-]+")
_DIAL_STRING_PATTERN = re.compile(r"[0-9A-Za-z+*#.-]*")
_HOST_PATTERN = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")
_URI_USER_PATTERN = re.compile(r"(?:[A-Za-z0-9_.!~*'()&=+$,;?/-]|%[0-9A-Fa-f]{2})*")  # RFC 3261 §25.1
_MAX_POOL_NAME_LENGTH = 16  # leaves room for "@" and an IPv6 address with its port
_MAX_WEIGHT_PRIORITY_OR_CALL_LIMIT = 1_000_000


def _validate_name(value: str) -> str:
    if not _GATEWAY_NAME_PATTERN.fullmatch(value) or len(value) > bounds.MAX_GATEWAY_NAME_BYTES:
        raise ValueError("is not a valid name: use up to 64 letters, digits, and _ . -")
    return value


def _validate_optional_name(value: str) -> str:
    return value and _validate_name(value)


def validate_sip_uri(value: str) -> str:
    """Validate a SIP URI, adding "sip:" if the scheme is missing. Raise ValueError if invalid."""
    value = value.strip().strip('<>"')  # accept the form used in headers
    uri = value if value.lower().startswith(("sip:", "sips:")) else f"sip:{value}"
    try:
        host = parse_uri(uri.encode()).host
    except BadMessage as error:
        raise ValueError(f'is not a SIP URI ({error.reason}): write "sip:192.0.2.50:5060"') from None
    if host.replace(b".", b"").isdigit():  # no host name is all digits (RFC 1123 §2.1)
        IPv4Address(host.decode())
    return uri


def validate_contact_params(value: str) -> str:
    """Validate Contact header parameters such as ";reg-id=1". Raise ValueError if invalid."""
    value = value.strip()
    if value and not (value.startswith(";") and value.isprintable()):
        raise ValueError('is not a valid parameter list: write ";reg-id=1"')
    return value


def _validate_optional_uri(value: str) -> str:
    return validate_sip_uri(value) if value else ""


def _validate_prefix(value: str) -> str:
    if not _DIAL_STRING_PATTERN.fullmatch(value):
        raise ValueError("is not a valid dial prefix")
    return value


def _validate_user(value: str) -> str:
    if not _URI_USER_PATTERN.fullmatch(value):
        raise ValueError('is not the user part of a SIP URI: write it without "sip:" and "@"')
    return value


def _validate_sources(networks: tuple[Network, ...]) -> tuple[Network, ...]:
    if any(network.prefixlen == 0 for network in networks):
        raise ValueError("would trust every address as this gateway: list only its own networks")
    return networks


def _validate_host_port(value: str) -> str:
    host, colon, port = value.lower().partition(":")
    is_port = not colon or (port.isascii() and port.isdecimal() and 0 < int(port) < 65_536)
    if value and not (_HOST_PATTERN.fullmatch(host) and is_port):
        raise ValueError('is not a host name with a port: write "sbc.example.com:5061"')
    return value.lower()


SipUri = Annotated[StrictStr, AfterValidator(_validate_optional_uri), SettingUnitAnnotation("SIP URI")]
GatewayName = Annotated[StrictStr, AfterValidator(_validate_name)]


class GatewaySettings(SettingsSection):
    """Settings for one gateway in a gateway set."""

    uri: Annotated[
        StrictStr,
        AfterValidator(validate_sip_uri),
        SettingUnitAnnotation("SIP URI"),
        Field(examples=["sip:192.0.2.50"]),
    ]
    """SIP URI of the gateway. A host name is resolved for each call, including SRV records."""

    outbound_proxy: Annotated[SipUri, Field(examples=["sip:sbc.carrier.example"])] = ""
    """Server to which calls, pings and REGISTERs are sent instead. `uri` then only names the carrier's domain in the
    Request-URI and the AoR, and is not resolved. Without a transport of its own, it has that of `uri`.
    """

    each_address: StrictBool = False
    """Treat each address of the host name as a gateway of its own; see docs/addresses.md#gateway-pools."""

    enabled: StrictBool = True
    """Route calls to this gateway. `ds_set_state`, `lb_status` and `dr_gw_status` override this at run time."""

    weight: Annotated[WholeNumber, Field(ge=0, le=_MAX_WEIGHT_PRIORITY_OR_CALL_LIMIT)] = 1
    """Relative share of calls: a gateway with twice the weight gets twice as many."""

    priority: Annotated[WholeNumber, Field(ge=0, le=_MAX_WEIGHT_PRIORITY_OR_CALL_LIMIT)] = 1
    """Gateways with the lowest value are tried first; the others are used when those fail or are at capacity."""

    calls: Annotated[WholeNumber, Field(ge=0, le=_MAX_WEIGHT_PRIORITY_OR_CALL_LIMIT)] = 0
    """Maximum number of concurrent calls. 0: unlimited."""

    per_second: Annotated[WholeNumber, Field(ge=0, le=_MAX_WEIGHT_PRIORITY_OR_CALL_LIMIT)] = 0
    """Maximum number of calls per second (CPS). 0: unlimited."""

    carrier: Annotated[StrictStr, AfterValidator(_validate_optional_name)] = ""
    """Name of the rate deck that this gateway shares with its carrier's other gateways; see docs/lcr.md. Empty: the
    deck that is named after the gateway or its set.
    """

    prefix: Annotated[StrictStr, Field(max_length=32), AfterValidator(_validate_prefix)] = ""
    """Digits to prepend to the dialled number, after `strip` is applied."""

    strip: Annotated[WholeNumber, Field(ge=0, le=64)] = 0
    """Number of leading digits to remove from the dialled number."""

    user: Annotated[StrictStr, Field(max_length=128), AfterValidator(_validate_user)] = ""
    """User part of the Request-URI, for a service that routes by it. It replaces the dialled
    number, which stays in To, and overrides `keep_uri`. Empty: the dialled number.
    """

    sources: Annotated[tuple[NetworkAddress, ...], Field(max_length=256), AfterValidator(_validate_sources)] = ()
    """Networks that the gateway sends requests from, besides the addresses of `uri`. Every address
    in them is trusted as this gateway and protected against toll fraud.
    """

    listener: Annotated[ListenAddress | None, Field(examples=["192.0.2.10:5060"])] = None
    """Local address to send from; one of those in `[listen]`. It applies to every transport."""

    our_name: Annotated[StrictStr, AfterValidator(_validate_host_port), SettingUnitAnnotation("host name and port")] = (
        ""
    )
    """Host name to advertise to this gateway, such as "sbc.example.com:5061". It replaces the local
    address in Contact and Record-Route, and OPTIONS pings are then sent even during calls.
    """

    username: StrictStr = ""
    """User name for answering the gateway's digest challenges. It applies to this gateway in all
    sets, including sets loaded from a table.
    """

    password: Annotated[Secret, Field(repr=False)] = ""
    """Password for `username`: plain text, `0x` followed by the HA1, `"env:NAME"` or `"file:NAME"`."""

    register_seconds: Annotated[WholeSeconds, Field(ge=0, le=86_400)] = 0
    """Register with the gateway and request this expiry. 0: do not register."""

    aor: SipUri = ""
    """Address of record (AoR) to register. Empty: `username` at the gateway's host."""

    registrar: SipUri = ""
    """URI of the registrar; the REGISTER is sent through `uri`. Empty: the domain of `aor`, or `uri`."""

    contact: SipUri = ""
    """Contact URI to register. Empty: the user part of `aor` at the local address."""

    contact_params: Annotated[StrictStr, AfterValidator(validate_contact_params)] = ""
    """Parameters for the registered Contact, such as `;reg-id=1`."""

    third_party_registrant: SipUri = ""
    """From URI for third-party registration, if it differs from `aor`."""

    attrs: Annotated[StrictStr, Field(max_length=255)] = ""
    """Free-form attributes that the policy can read."""

    description: Annotated[StrictStr, Field(max_length=128)] = ""
    """Description for operators."""

    @property
    def next_hop_uri(self) -> str:
        """The URI to which requests for this gateway are sent, and whose addresses are trusted as the gateway."""
        if not self.outbound_proxy:
            return self.uri
        uri, proxy = parse_uri(self.uri.encode()), parse_uri(self.outbound_proxy.encode())
        transport = "tls" if uri.scheme == b"sips" else uri.transport.decode()
        if not transport or proxy.transport or proxy.scheme == b"sips":
            return self.outbound_proxy
        return f"{self.outbound_proxy};transport={transport}"

    @property
    def needs_dialog_tracking(self) -> bool:
        """True if calls through this gateway need dialog tracking. That is so if it has a call
        limit, or if it has credentials, because resending an INVITE with credentials shifts the
        dialog's CSeq numbers.
        """
        return self.calls > 0 or self.username != ""


class GatewaySetSettings(SettingsSection):
    """A gateway set; see docs/gateways.md."""

    role: Literal["", "carrier", "pbx", "voicemail", "recorder"] = ""
    """What the members may do; see docs/gateways.md#roles. Empty: `recorder` if the policy records to the set, else
    the role that the set's name contains, else `pbx` with `keep_uri`, else `carrier`.
    """

    order: Literal["weight", "free", "listed"] = "weight"
    """How the first gateway is selected. `weight`: at random by weight. `free`: the one with the
    largest share of free capacity (with more than four gateways, the better of two random picks).
    `listed`: in the order of this file. Unless it is `listed`, all REGISTERs of a user go to one
    gateway; with `weight` and `keep_uri`, so do the user's other requests.
    """

    probe: Annotated[WholeSeconds, Field(ge=0, le=86_400)] = 30
    """Interval between OPTIONS pings to an idle gateway. 0: no pings; only calls show whether it is up. The default
    is 5 for a set whose `role` or name shows that it has recorders.
    """

    silence: Annotated[Seconds, Field(ge=0.1, le=32)] = 4.0
    """Response timeout: fail over to the next gateway if no response arrives within this time."""

    ringing_within: Annotated[Seconds, Field(ge=0, le=180)] = 20.0
    """Post-dial delay limit: fail over if the call is not ringing within this time, or an emergency call within 10
    seconds. It does not apply to the last gateway with free capacity. If no other gateway takes the call, the slow one
    is tried again without a limit. 0: no limit.
    """

    next_after_183: StrictBool = False
    """Do not treat 183 as ringing, so that failover is still possible after it."""

    keep_uri: StrictBool = False
    """Keep the Request-URI unchanged, as registrars need. Otherwise its host is replaced with the gateway's."""

    reinvite_checks: StrictBool = True
    """For SIPREC recorders: send a re-INVITE when OPTIONS does not show that a recorder still has a session. Turn it
    off for a recorder that restarts its files at each re-INVITE; see docs/recording.md.
    """

    table: Literal["", "dispatcher", "load_balancer", "dr_gateways", "registrant"] = ""
    """Load the gateways from this database table."""

    members: Annotated[dict[GatewayName, GatewaySettings], SettingUnitAnnotation("gateways")] = Field(
        default_factory=dict
    )
    """The gateways by name: up to 64 letters, digits, `_ . -`."""

    @model_validator(mode="after")
    def _check_pools(self) -> Self:
        for name, member in self.members.items():
            if member.each_address:
                uri = parse_uri(member.next_hop_uri.encode())
                if member.register_seconds or uri.scheme != b"sip" or uri.transport not in (b"", b"udp", b"tcp"):
                    raise ValueError(f"has each_address for {name}, which needs UDP or TCP, and no register_seconds")
                if len(name) > _MAX_POOL_NAME_LENGTH:
                    raise ValueError(f"has each_address for {name}: shorten that to {_MAX_POOL_NAME_LENGTH} characters")
        return self
