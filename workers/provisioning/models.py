"""The request bodies and identifiers of the provisioning API.

The OpenAPI document is generated from these models, and their docstrings are its descriptions.
Values are checked by the same functions that parse the rows when the server loads a table.
"""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_network
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from proxy.features.auth.address_groups import parse_address_row
from proxy.features.auth.trunk_values import parse_fixed_contact, parse_source_address
from proxy.limits.bounds import MAX_FIXED_CONTACTS, MAX_PASSWORD_BYTES, MAX_SOURCE_ADDRESSES
from workers.runtime.recurrence import parse_timerec
from workers.settings.gateways import validate_sip_uri
from workers.storage.directory_rows import MAX_DISPLAY_NAME_CHARS
from workers.storage.gateway_rows import UnknownSocketError, resolve_socket_to_listener

MAX_RECORDS_PER_BATCH_REQUEST: Final = 1_000
_MAX_ADDRESSES_PER_GROUP: Final = 1_000  # in one group
MAX_RULES_PER_ROUTE: Final = 100  # for one prefix
_MAX_GATEWAY_SOURCES: Final = 256
_MAX_INTEGER_VALUE: Final = 1_000_000

HOST_REGEX: Final = r"(?:[A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*\.?|\[[0-9A-Fa-f]*:[0-9A-Fa-f:.]+\])"
_USERNAME_REGEX: Final = r'[^\x00-\x20\x7f"\\@]{1,64}'
_GATEWAY_NAME_REGEX: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
_ROUTE_GROUP_REGEX: Final = r"(?:0|[1-9][0-9]{0,8})"
_ROUTE_PREFIX_REGEX: Final = r"(?:-|\+|\+?[0-9*#]{1,62}|[A-Za-z][0-9A-Za-z+*#._-]{0,62})"
_IPV4_OCTET_REGEX: Final = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IP_ADDRESS_REGEX: Final = (
    rf"(?:(?:{_IPV4_OCTET_REGEX}\.){{3}}{_IPV4_OCTET_REGEX}"
    r"|[0-9A-Fa-f]{0,4}:[0-9A-Fa-f:.]{1,40})"
)
# stands for the empty prefix, which a URL path cannot express
EMPTY_ROUTE_PREFIX_IN_URL: Final = "-"
_PRINTABLE_REGEX: Final = r"^[^\x00-\x1f\x7f]*$"

UserId = Annotated[str, Field(pattern=rf"^{_USERNAME_REGEX}@{HOST_REGEX}$", max_length=129)]
# Other tools may have stored a user or an alias with an empty domain.
StoredUserId = Annotated[str, Field(pattern=rf"^{_USERNAME_REGEX}@{HOST_REGEX}?$", max_length=129)]
DomainId = Annotated[str, Field(pattern=f"^{HOST_REGEX}$", max_length=64)]
GatewayId = Annotated[str, Field(pattern=f"^{_GATEWAY_NAME_REGEX}$")]
AddressGroupId = Annotated[str, Field(pattern="^(?:0|[1-9][0-9]{0,4})$")]
RouteGroup = Annotated[str, Field(pattern=f"^{_ROUTE_GROUP_REGEX}$")]
RoutePrefix = Annotated[str, Field(pattern=f"^{_ROUTE_PREFIX_REGEX}$")]
RouteId = Annotated[str, Field(pattern=f"^{_ROUTE_GROUP_REGEX}/{_ROUTE_PREFIX_REGEX}$")]
# MySQL drops trailing spaces from CHAR columns, and the server strips them when it loads a row.
PrintableText = Annotated[str, Field(pattern=_PRINTABLE_REGEX), AfterValidator(str.strip)]

DisplayName = Annotated[PrintableText, Field(max_length=MAX_DISPLAY_NAME_CHARS)]
NumberText = Annotated[str, Field(pattern=r"^[-+0-9 ()./]*$", max_length=32)]
SourceAddressText = Annotated[str, Field(max_length=64), AfterValidator(lambda text: str(parse_source_address(text)))]
FixedContactText = Annotated[str, Field(max_length=255), AfterValidator(parse_fixed_contact)]


def _without_repeats(items: list[str]) -> list[str]:
    return [*dict.fromkeys(items)]


def _validate_ip(value: str) -> str:
    parse_address_row([None, value.encode(), None, None, None, None, None])
    return value


def _validate_time_recurrence(value: str) -> str:
    if value:
        parse_timerec(value)
    return value


def _validate_socket(value: str) -> str:
    # In a cluster the socket may belong to another node, so only its syntax is checked.
    no_listeners: dict[str, tuple[()]] = dict.fromkeys(("udp", "tcp", "tls", "ws", "wss"), ())
    with suppress(UnknownSocketError):
        resolve_socket_to_listener(value, no_listeners)
    return value


def _normalize_network(value: str) -> str:
    network = ip_network(value)
    if not network.prefixlen:
        raise ValueError("would trust every address as this gateway: list only its own networks")
    return str(network).removesuffix(f"/{network.max_prefixlen}")


NetworkText = Annotated[
    str, Field(pattern=f"^{_IP_ADDRESS_REGEX}(?:/[0-9]{{1,3}})?$"), AfterValidator(_normalize_network)
]


class RequestBody(BaseModel):
    """Base class of request bodies: no unknown fields and no type conversions."""

    model_config = ConfigDict(extra="forbid", strict=True, use_attribute_docstrings=True, defer_build=True)


class User(RequestBody):
    """A subscriber. A new one needs `password` or `ha1`, unless it has `no_password`, `addresses` or `contacts`."""

    password: Annotated[str, Field(min_length=1, max_length=MAX_PASSWORD_BYTES, pattern=_PRINTABLE_REGEX)] = Field(
        default_factory=str, json_schema_extra={"writeOnly": True}, examples=["correct horse"]
    )
    """The SIP password, at most 256 bytes of UTF-8. Another one ends the registrations. If omitted, it is kept."""

    ha1: Annotated[str, Field(pattern="^[0-9A-Fa-f]{32}$")] = Field(
        default_factory=str, json_schema_extra={"writeOnly": True}
    )
    """The MD5 hash of `username:realm:password`, instead of `password`."""

    no_password: bool = Field(default_factory=bool, json_schema_extra={"writeOnly": True})
    """The user has no password, so that no phone can authenticate as it. This suits a ring group."""

    display_name: DisplayName = Field(default_factory=str, examples=["Alice Smith"])
    """The name that is shown for the user. If omitted, it is kept."""

    number: NumberText = Field(default_factory=str, examples=["+12125550100"])
    """The public number that the user presents. It is added as an alias. If empty, the first one is presented."""

    suspended: bool = Field(default_factory=bool)
    """A suspended user can neither register nor call, except for emergency calls. If omitted, it is kept."""

    pbx: bool = Field(default_factory=bool)
    """A PBX account gets the dialled alias in the Request-URI, and may forward calls. If omitted, it is kept."""

    addresses: Annotated[list[SourceAddressText], AfterValidator(_without_repeats)] = Field(
        default_factory=list, max_length=MAX_SOURCE_ADDRESSES, examples=[["192.0.2.7"]]
    )
    """The source addresses that authenticate the user, each as `[PREFIX@]IP[/MASK]`. If omitted, they are kept."""

    contacts: Annotated[list[FixedContactText], AfterValidator(_without_repeats)] = Field(
        default_factory=list, max_length=MAX_FIXED_CONTACTS, examples=[["sip:192.0.2.7:5060"]]
    )
    """The SIP URIs of the user's PBX and its spares, which need not register. If omitted, they are kept."""

    settings: dict[str, Any] = Field(default_factory=dict)
    """Values of the settings that the policy declares. Those omitted are kept, and null removes one."""

    end_calls: bool = Field(default_factory=bool, json_schema_extra={"writeOnly": True})
    """End the user's current calls, except for emergency calls. Needs `[dialog] enabled`."""

    force: bool = Field(default_factory=bool, json_schema_extra={"writeOnly": True})
    """Keep the name as it is written, and accept a domain that is not served or another tenant's public number."""


class Tenant(RequestBody):
    """The customer to whom the users of a domain belong. Omitted fields are kept. A new one's domain becomes served."""

    name: DisplayName = Field(default_factory=str, examples=["Acme Inc."])
    """The customer's name."""

    number: NumberText = Field(default_factory=str, examples=["+12125550100"])
    """The main number, which users without a public number present. To receive its calls, give it to a user."""

    suspended: bool = Field(default_factory=bool)
    """All users of a suspended tenant are treated as suspended. Each user's own state is kept."""

    settings: dict[str, Any] = Field(default_factory=dict)
    """The values that the users inherit, unless they have their own. Those omitted are kept, and null removes one."""

    end_calls: bool = Field(default_factory=bool, json_schema_extra={"writeOnly": True})
    """End the current calls of all users, except for emergency calls. Needs `[dialog] enabled`."""


class Alias(RequestBody):
    """A second address of a user, such as a DID. One that ends in `*`, such as `+49305552*`, is a number block."""

    user: UserId = Field(examples=["alice@example.com"])
    """The user who receives the calls, who must exist."""

    move: bool = Field(default_factory=bool, json_schema_extra={"writeOnly": True})
    """Take the alias from the user who has it. Otherwise that is a conflict."""

    force: bool = Field(default_factory=bool, json_schema_extra={"writeOnly": True})
    """Keep the name as it is written, and accept a domain that is not served or another tenant's public number."""


class Domain(RequestBody):
    """A SIP domain that this server is responsible for."""

    accept_subdomain: bool = False
    """Serve all its subdomains too."""

    attrs: PrintableText = Field("", max_length=255)
    """Free text."""


class Address(RequestBody):
    """A trusted source address or network."""

    ip: Annotated[str, Field(pattern=f"^{_IP_ADDRESS_REGEX}(?:/[0-9]{{1,3}})?$"), AfterValidator(_validate_ip)] = Field(
        examples=["192.0.2.0/24"]
    )
    """An IPv4 or IPv6 address, or a network in CIDR notation."""

    port: int = Field(0, ge=0, le=65_535)
    """The source port; 0 matches any."""

    proto: Literal["any", "udp", "tcp", "tls", "sctp", "ws", "wss"] = "any"
    """The transport."""

    pattern: PrintableText = Field("", max_length=64)
    """A shell pattern that the policy can match a value against."""

    context_info: PrintableText = Field("", max_length=32)
    """Free text for the policy, such as a customer number."""


class AddressGroup(RequestBody):
    """All addresses of one group."""

    addresses: list[Address] = Field(min_length=1, max_length=_MAX_ADDRESSES_PER_GROUP)


class Gateway(RequestBody):
    """A carrier or PBX, which gets calls as a member of a gateway set, or by routes."""

    address: Annotated[str, Field(pattern=r"^[\x21-\x7e]+$", max_length=128), AfterValidator(validate_sip_uri)] = Field(
        examples=["sip:192.0.2.50:5060"]
    )
    """Its SIP URI. `sip:` may be omitted."""

    set: str = Field(default_factory=str, pattern="^[A-Za-z0-9_.-]{0,64}$", examples=["carriers"])
    """The gateway set that it joins. The default is `carriers` under `[service]` without routing rules, else none."""

    username: str = Field("", pattern=r"^(?:[A-Za-z0-9_.!~*'()&=+$/-]+(?:@[A-Za-z0-9.-]+)?)?$", max_length=128)
    """The user name for its digest challenges."""

    password: Annotated[str, Field(max_length=MAX_PASSWORD_BYTES, pattern=_PRINTABLE_REGEX)] = Field(
        default_factory=str, json_schema_extra={"writeOnly": True}
    )
    """The password for `username`. If omitted, it is kept."""

    register_seconds: int = Field(0, ge=0, le=86_400)
    """Register as `username`, and request this expiry. 0: do not register."""

    calls: int = Field(0, ge=0, le=_MAX_INTEGER_VALUE)
    """The maximum number of concurrent calls. 0: unlimited."""

    priority: int = Field(1, ge=0, le=_MAX_INTEGER_VALUE)
    """The members of a set with the lowest value are tried first."""

    weight: int = Field(1, ge=0, le=_MAX_INTEGER_VALUE)
    """Its share of the calls among the members with the same priority."""

    sources: Annotated[list[NetworkText], AfterValidator(_without_repeats)] = Field(
        default_factory=list, max_length=_MAX_GATEWAY_SOURCES, examples=[["192.0.2.0/28"]]
    )
    """The addresses and networks from which it sends calls, besides `address`. They are trusted as this gateway."""

    enabled: bool = True
    """A disabled gateway receives no new calls."""

    strip: int = Field(0, ge=0, le=64)
    """The number of digits to remove from the front of the called number."""

    prefix: str = Field("", pattern=r"^(?:\+?[0-9*#]*|[A-Za-z][0-9A-Za-z+*#._-]*)$", max_length=16)
    """Digits to prepend after `strip`."""

    probe: Literal["never", "while_down", "always"] = Field(default_factory=lambda: "never")  # type: ignore[assignment]
    """When to send OPTIONS pings. The default is `always` for a member of a set, and else `never`."""

    socket: Annotated[PrintableText, AfterValidator(_validate_socket)] = Field("", max_length=128)
    """The listener to send from, such as `udp:192.0.2.10:5060`."""

    attrs: PrintableText = Field("", max_length=255)
    """Free text for the policy."""

    description: PrintableText = Field("", max_length=128)
    """A comment."""


class Destination(RequestBody):
    """A gateway or carrier to which a routing rule sends calls."""

    name: str = Field(pattern=f"^#?{_GATEWAY_NAME_REGEX}$", examples=["north"])
    """An existing gateway, or `#` and a carrier of the table `dr_carriers`."""

    weight: int = Field(1, ge=0, le=_MAX_INTEGER_VALUE)
    """Its share of the calls if the rule's `order` is `weight`."""


class Rule(RequestBody):
    """One routing rule for a prefix."""

    gateways: list[Destination] = Field(min_length=1, max_length=128)
    """The failover list."""

    order: Literal["listed", "weight"] = "listed"
    """Try the gateways as listed, or in weighted random order."""

    priority: int = Field(0, ge=-_MAX_INTEGER_VALUE, le=_MAX_INTEGER_VALUE)
    """Among the rules that apply at the time of the call, the highest priority wins."""

    timerec: Annotated[PrintableText, AfterValidator(_validate_time_recurrence)] = Field("", max_length=255)
    """When the rule applies, as an OpenSIPS time recurrence. Empty means always."""

    attrs: PrintableText = Field("", max_length=255)
    """Free text for the policy."""

    description: PrintableText = Field("", max_length=128)
    """A comment."""


class Route(RequestBody):
    """All rules of one routing group for one prefix."""

    rules: list[Rule] = Field(min_length=1, max_length=MAX_RULES_PER_ROUTE)
