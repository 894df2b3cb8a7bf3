# cython: embedsignature=True, embedsignature.format=clinic
"""The small value classes of the policy API: URIs, addresses, users, gateways and targets."""

from __future__ import annotations

import re
from collections.abc import Awaitable
from typing import Any

import cython

from proxy.api.public.saved_changes import remove_target_header
from proxy.api.public.tenant import Tenant
from proxy.constants import TRANSPORT_NAMES
from proxy.core.header_changes import HeaderChanges
from proxy.core.user import User as InternalUser
from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_ADDED_HEADERS_BYTES
from proxy.registrar.layout import FLAG_BEHIND_NAT
from proxy.registrar.lookup import Target as InternalTarget
from proxy.registrar.lookup import target_for
from proxy.registrar.methods import METHOD_BITS, OTHER_METHOD_BIT
from proxy.sip.address import Address as InternalAddress
from proxy.sip.uri import Uri as InternalUri
from proxy.sip.uri import escape_user, parse_uri, uri_with

if not cython.compiled:
    from proxy.sip.grammar import contains_text

_PERCENT_ESCAPE_PATTERN = re.compile(rb"%([0-9A-Fa-f]{2})")
_NON_SIP_TARGET_SCHEMES = (b"tel", b"urn")


def decode_text(data: bytes) -> str:
    """Decode UTF-8, keeping invalid bytes as surrogate escapes so that `encode_text` can restore them."""
    return data.decode("utf-8", "surrogateescape")


def encode_text(text: object) -> bytes:
    """Encode a str or a `Uri` from the policy as UTF-8. Raise TypeError for any other type, including bytes."""
    if isinstance(text, str):
        encoded: bytes = cython.cast(str, text).encode("utf-8", "surrogateescape")
        return encoded
    if isinstance(text, Uri):
        return encode_text(str(text))
    raise TypeError(f"expected str, not {type(text).__name__}: {text!r}")


def _normalize_percent_escape(escape: re.Match[bytes]) -> bytes:
    return escape_user(bytes.fromhex(escape[1].decode()))


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Uri:
    """A parsed SIP, SIPS, tel or other URI. It is immutable; `str(uri)` returns its text.

    A URI is equal to another URI, or to a str, that has exactly the same text.

    Args:
        text: The URI, without angle brackets.

    Raises:
        ValueError: The text is not a valid URI.

    Example:
        uri = sipherd.Uri("sip:+4930123@example.com;user=phone")
        assert (uri.user, uri.host, uri.params) == ("+4930123", "example.com", {"user": "phone"})
    """

    __slots__ = ("_uri",)

    def __init__(self, text: str) -> None:
        self._uri: InternalUri = parse_uri_from_policy(text)

    @property
    def scheme(self) -> str:
        """The scheme in lower case, such as "sip", "sips", "tel" or "urn"."""
        return decode_text(self._uri.scheme)

    @property
    def user(self) -> str:
        """The user part, or "". For a tel or urn URI, everything after the scheme.

        Needless escapes are decoded, so "%2B49" reads as "+49" and cannot bypass a block list.
        Required escapes stay ("%23" for "#"), so the value can be put into another URI.
        """
        user = self._uri.user
        if contains_text(user, b"%"):
            user = _PERCENT_ESCAPE_PATTERN.sub(_normalize_percent_escape, user)
        return decode_text(user)

    @property
    def host(self) -> str:
        """The host in lower case, without brackets; "" unless this is a SIP or SIPS URI."""
        return decode_text(self._uri.host)

    @property
    def port(self) -> int | None:
        """The port, or None if the URI has none."""
        return self._uri.port or None

    @property
    def params(self) -> dict[str, str]:
        """A copy of the URI parameters by lower-case name; one without a value has ""."""
        pairs = [part.partition("=") for part in decode_text(self._uri.params).split(";") if part]
        return {name.lower(): value for name, _, value in pairs}

    def replace(self, *, user: str | None = None, host: str | None = None, port: int | None = None) -> Uri:
        """Return a copy of a SIP or SIPS URI with another user, host or port.

        Args:
            user: The new user part; "" removes it.
            host: The new host. The old port is dropped with the old host.
            port: The new port; 0 removes it.

        Raises:
            ValueError: This is no SIP or SIPS URI, or a new part is invalid.

        Example:
            request.relay(request.uri.replace(host="192.0.2.20"))
        """
        new_user = None if user is None else encode_text(user)
        new_host = None if host is None else encode_text(host)
        return to_public_uri(parse_uri(uri_with(self._uri, new_user, new_host, port)))

    def __str__(self) -> str:
        return decode_text(self._uri.raw)

    def __repr__(self) -> str:
        return f"Uri({str(self)!r})"

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Uri):
            return self._uri.raw == parse_uri_from_policy(other).raw
        return str(self) == other if isinstance(other, str) else NotImplemented

    def __hash__(self) -> int:
        return hash(str(self))


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Address:
    """An IP address with port and transport. `str(address)` returns "host:port".

    Raises:
        TypeError: The address is compared with a str. Compare `host` or `str(address)`.

    Example:
        if request.source.host == "192.0.2.20":
            request.relay(request.lookup())
    """

    __slots__ = ("_address",)

    def __init__(self) -> None:
        self._address: InternalAddress
        raise TypeError("addresses come from the server, as in request.source")

    @property
    def host(self) -> str:
        """The IP address, without brackets."""
        return decode_text(self._address.host)

    @property
    def port(self) -> int:
        """The port."""
        return self._address.port

    @property
    def transport(self) -> str:
        """The transport: "udp", "tcp", "tls", "ws" or "wss"."""
        return decode_text(TRANSPORT_NAMES[self._address.transport])

    def __str__(self) -> str:
        return decode_text(self._address.hostport)

    def __repr__(self) -> str:
        return f"<Address {self.transport}:{self}>"

    def __eq__(self, other: object) -> bool:
        if isinstance(other, (str, bytes)):
            raise TypeError("an Address is never equal to text: compare its `host`")
        return repr(self) == repr(other) if isinstance(other, Address) else NotImplemented


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class User:
    """A user who has passed authentication, or whom `find_user` has found. `str(user)` returns `aor`.

    Raises:
        TypeError: The user is compared with a str. Compare `name` or `aor`.

    Example:
        if user := await request.authorize():
            request.headers["P-Asserted-Identity"] = f"<sip:{user.aor}>"
    """

    __slots__ = ("_account", "_user")

    def __init__(self) -> None:
        self._user: InternalUser
        self._account: Any  # an `Account` of accounts.py, or None
        raise TypeError("users come from request.authorize() and request.find_user()")

    @property
    def name(self) -> str:
        """The user name, without a domain."""
        return decode_text(self._user.name)

    @property
    def domain(self) -> str:
        """The user's domain."""
        return decode_text(self._user.domain)

    @property
    def realm(self) -> str:
        """The digest realm in which the user was authenticated."""
        return decode_text(self._user.realm)

    @property
    def aor(self) -> str:
        """The address of record, as "name@domain"."""
        return decode_text(self._user.name + b"@" + self._user.domain)

    @property
    def display_name(self) -> str:
        """The name that is stored for the user, such as "Ann Smith", or ""."""
        name: str = self._require_account().profile.display_name
        return name

    @property
    def number(self) -> str:
        """The number that the user presents outside the tenant, or "" if there is none.

        That is the first of these: the number that was chosen for the user, the user's name if it is a public number,
        the first public alias that was added, and the tenant's main number. If it is not cached and the database is
        down, the request gets 503, unless it is an emergency call.
        """
        number: str = self._require_account().profile.number
        return number

    @property
    def tenant(self) -> Tenant:
        """The tenant of the user's domain."""
        tenant: Tenant = self._require_account().tenant
        return tenant

    @property
    def settings(self) -> Any:
        """The user's settings, as an instance of the policy's `@sipherd.user_settings` model.

        Each has the user's own value, else the tenant's, else its default. A stored value that the model rejects is
        ignored, logged and counted. If the settings are not cached and the database is down, the request gets 503; an
        emergency call gets the defaults instead.
        """
        return self._require_account().settings

    def origin_of(self, setting: str) -> str:
        """Return whose value a setting has: "user", "tenant" or "default".

        Args:
            setting: The name of the setting.

        Raises:
            ValueError: The policy does not declare that setting.

        Example:
            if (user := await request.authorize()) and user.origin_of("channels") == "tenant":
                request.reply(403)
        """
        origin: str = self._require_account().get_origin(setting)
        return origin

    def change(self, **settings: Any) -> Awaitable[None]:
        """Store new values of some settings, as for a star code. They are in effect when the `await` returns.

        If they cannot be stored, the handler ends and the request gets 503.

        Args:
            settings: The values by name. Each replaces the whole setting, and None removes the user's own.

        Raises:
            ValueError: A name is unknown or a value is invalid. The message names the setting, and nothing is stored.
            RuntimeError: The policy declares no settings.

        Example:
            if user := await request.authorize():
                await user.change(do_not_disturb=True)
        """
        awaitable: Awaitable[None] = self._require_account().change(settings)
        return awaitable

    def find_public_number(self) -> Awaitable[str]:
        """Return the user's `number`.

        Example:
            if user := await request.find_user("100"):
                request.screen_caller_id(await user.find_public_number())
        """
        awaitable: Awaitable[str] = self._require_account().find_public_number()
        return awaitable

    def is_pbx(self) -> Awaitable[bool]:
        """Return True if the user is a PBX account, which has many numbers.

        Example:
            if (callee := await request.find_user("100")) and await callee.is_pbx():
                await request.relay(await request.lookup_number())
        """
        awaitable: Awaitable[bool] = self._require_account().is_pbx()
        return awaitable

    def is_suspended(self) -> Awaitable[bool]:
        """Return True if the user or the user's tenant is suspended. Such a user has no phones, and cannot forward.

        Example:
            if (callee := await request.find_user("100")) and await callee.is_suspended():
                request.reply(480)
        """
        awaitable: Awaitable[bool] = self._require_account().is_suspended()
        return awaitable

    def _require_account(self) -> Any:
        if self._account is None:
            raise RuntimeError("users come from request.authorize() and request.find_user()")
        return self._account

    def __str__(self) -> str:
        return self.aor

    def __repr__(self) -> str:
        return f"<User {self.aor}>"

    def __eq__(self, other: object) -> bool:
        if isinstance(other, (str, bytes)):
            raise TypeError("a User is never equal to text: compare its `name` or `aor`")
        return self.aor == other.aor if isinstance(other, User) else NotImplemented


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Gateway:
    """A member of a gateway set: a carrier, a PBX or a media server. `str(gateway)` is its name.

    Raises:
        TypeError: The gateway is compared with a str. Compare `name`.

    Example:
        if request.gateway and request.gateway.name == "pbx":
            await request.relay_to("carriers")
    """

    __slots__ = ("_gateway", "_routes_with_only_this_gateway")

    def __init__(self) -> None:
        self._gateway: Any
        # `Routes` with only this gateway, if `select_gateways` returned it
        self._routes_with_only_this_gateway: Any
        raise TypeError("gateways come from the configuration, as in request.gateway")

    @property
    def name(self) -> str:
        """The gateway's name in the configuration or in its database table."""
        return str(self._gateway.name)

    @property
    def uri(self) -> Uri:
        """The gateway's SIP URI."""
        return to_public_uri(parse_uri(self._gateway.uri))

    @property
    def attrs(self) -> str:
        """The free text of the gateway's `attrs` setting or column."""
        return str(self._gateway.attrs)

    @property
    def strip(self) -> int:
        """The number of leading digits that `relay_to` removes from the called number. None are
        removed if the gateway set has `keep_uri`.
        """
        return int(self._gateway.definition.strip)

    @property
    def prefix(self) -> str:
        """The digits that `relay_to` prepends to the called number, after it has removed `strip`
        leading digits. They are not used if the gateway set has `keep_uri`.
        """
        return str(self._gateway.definition.prefix)

    def __str__(self) -> str:
        return self.name

    def __repr__(self) -> str:
        return f"<Gateway {self.name}>"

    def __eq__(self, other: object) -> bool:
        if isinstance(other, (str, bytes)):
            raise TypeError("a Gateway is never equal to text: compare its `name`")
        return self.name == other.name if isinstance(other, Gateway) else NotImplemented


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Target:
    """A destination for `Request.relay`: a registered contact from `lookup()`, or any URI.

    Args:
        uri: The Request-URI to send.
        next_hop: The SIP URI of the server to send the request to, instead of the host in `uri`.
        socket: The listener to send from, as "host:port".

    Raises:
        ValueError: `uri` or `next_hop` is invalid.

    Example:
        request.relay(sipherd.Target("sip:100@example.net", next_hop="sip:192.0.2.7"))
    """

    __slots__ = ("_parsed_uri", "_target")

    def __init__(self, uri: str | Uri, *, next_hop: str | Uri | None = None, socket: str | None = None) -> None:
        # the most recently parsed URI
        self._parsed_uri: InternalUri | None = parse_and_validate_target_uri(uri)
        self._target: InternalTarget = target_for(
            self._parsed_uri.raw, validate_and_encode_next_hop(next_hop), encode_text(socket or "")
        )

    @property
    def uri(self) -> Uri:
        """The Request-URI that is sent to this target. Assign a str or a `Uri` to change it."""
        if self._parsed_uri is None or self._parsed_uri.raw != self._target.uri:
            self._parsed_uri = parse_uri(self._target.uri)
        return to_public_uri(self._parsed_uri)

    @uri.setter
    def uri(self, uri: str | Uri) -> None:
        self._target.uri = parse_and_validate_target_uri(uri).raw

    @property
    def next_hop(self) -> Uri | None:
        """The URI of the server to send the request to; it can be assigned. With None, the request
        follows its Path or Route, or else goes to `uri`.
        """
        return to_public_uri(parse_uri(self._target.next_hop)) if self._target.next_hop else None

    @next_hop.setter
    def next_hop(self, uri: str | Uri | None) -> None:
        self._target.next_hop = validate_and_encode_next_hop(uri)

    @property
    def socket(self) -> str | None:
        """The local listening socket to send from, as "host:port"; it can be assigned. With None,
        the server selects one that can reach the target.
        """
        return decode_text(self._target.socket) or None

    @socket.setter
    def socket(self, socket: str | None) -> None:
        self._target.socket = encode_text(socket or "")

    @property
    def q(self) -> float:
        """The target's q value (preference), from 0 to 1; it can be assigned. Targets with equal q
        are tried in parallel, and those with a lower q afterwards.
        """
        return self._target.q / 1_000.0

    @q.setter
    def q(self, q: float) -> None:
        if not 0 <= q <= 1:
            raise ValueError(f"q must be between 0 and 1, not {q!r}")
        self._target.q = round(q * 1_000)

    @property
    def aor(self) -> str | None:
        """The "user@domain" that registered this contact; None if it is not a registered one."""
        return decode_text(self._target.aor) or None

    @property
    def received(self) -> str | None:
        """The "host:port" at which a contact behind NAT or on a connection is reached, or None.
        For a connection, parameters such as ";transport=tcp" follow.
        """
        return decode_text(self._target.received) or None

    @property
    def path(self) -> str | None:
        """The Path header (RFC 3327) with which this contact was registered, or None."""
        return decode_text(self._target.path) or None

    @property
    def flags(self) -> int:
        """The flags stored with the registered contact, as a bit mask; 0 if the target is not a registered contact."""
        return self._target.flags

    @property
    def behind_nat(self) -> bool:
        """True for a registered contact that is reached at the source address of its REGISTER."""
        return self._target.flags & FLAG_BEHIND_NAT > 0

    def supports(self, method: str) -> bool:
        """Return True if this is a registered contact whose REGISTER allowed `method`.

        Example:
            phones = [each for each in request.lookup() if each.supports("UPDATE")]
        """
        return self._target.methods & METHOD_BITS.get(method, OTHER_METHOD_BIT) > 0

    def add_header(self, name: str, value: str | Uri) -> None:
        """Add a header line to the request for this target only.

        Raises:
            ValueError: The server manages this header, or the value has a control character.

        Example:
            target.add_header("Alert-Info", "<urn:alert:source:internal>")
        """
        lines = self._target.headers + header_line(name, value)
        if len(lines) > MAX_ADDED_HEADERS_BYTES:
            raise ValueError(f"at most {MAX_ADDED_HEADERS_BYTES} bytes of headers may be added")
        self._target.headers = lines

    def remove_header(self, name: str) -> None:
        """Remove all lines of a header from the request for this target only.

        That includes lines that `add_header` has added so far, but not those that it adds later.

        Raises:
            ValueError: The server manages this header.

        Example:
            target.remove_header("P-Asserted-Identity")
        """
        header_line(name, "")  # rejects an invalid or protected name
        remove_target_header(self._target, encode_text(name))

    def __repr__(self) -> str:
        return f"<Target {self.uri}>"


@cython.no_gc
@cython.cclass
class Branch(Target):
    """A target to which a request is about to be forwarded, as passed to an `on_branch` handler.

    Example:
        @sipherd.on_branch
        def tag(request: sipherd.Request, branch: sipherd.Branch) -> None:
            if branch.gateway == "north":
                branch.add_header("X-Customer", "4711")
    """

    __slots__ = ("_gateway",)

    def __init__(self) -> None:
        self._gateway: str | None
        raise TypeError("branches come from the server; create a sipherd.Target instead")

    @property
    def gateway(self) -> str | None:
        """The name of the gateway that `relay_to` has selected; None for any other target."""
        return self._gateway


def to_public_uri(uri: InternalUri) -> Uri:
    """Wrap an internal parsed URI in the `sipherd.Uri` object that policies use."""
    view = Uri.__new__(Uri)
    view._uri = uri
    return view


def to_public_address(address: InternalAddress) -> Address:
    """Wrap an internal address in the `sipherd.Address` object that policies use."""
    view = Address.__new__(Address)
    view._address = address
    return view


def to_public_user(user: InternalUser | None) -> User | None:
    """Return the `sipherd.User` for an authenticated user, or None if `user` is None."""
    if user is None:
        return None
    view = User.__new__(User)
    view._user = user
    view._account = None
    return view


def with_account(user: User | None, account: Any) -> User | None:
    """Give a `sipherd.User` the object that holds its settings, and return it."""
    if user is not None:
        user._account = account
    return user


def to_public_gateway(gateway: Any) -> Gateway:
    """Wrap an internal gateway in the `sipherd.Gateway` object that policies use."""
    view = Gateway.__new__(Gateway)
    view._gateway = gateway
    view._routes_with_only_this_gateway = None
    return view


def to_public_selected_gateway(single_gateway_list: Any) -> Gateway:
    """Return the `sipherd.Gateway` for one result of `select_gateways`. `single_gateway_list` is an
    internal gateway list that contains only this gateway. It is kept in the object so that
    `relay_to` can use it.
    """
    view = to_public_gateway(single_gateway_list.members[0])
    view._routes_with_only_this_gateway = single_gateway_list
    return view


def to_internal_gateway_list(gateway: Gateway) -> Any:
    """Return the internal gateway list (`Routes`) that `relay_to` needs for a gateway returned by `select_gateways`."""
    if gateway._routes_with_only_this_gateway is None:
        raise ValueError("relay_to() takes only a gateway that select_gateways() has returned")
    return gateway._routes_with_only_this_gateway


def to_public_target(target: InternalTarget) -> Target:
    """Wrap an internal forwarding target in the `sipherd.Target` object that policies use."""
    view = Target.__new__(Target)
    view._parsed_uri = None
    view._target = target
    return view


def create_public_branch(target: InternalTarget, gateway: str | None) -> Branch:
    """Wrap a forwarding target in the `sipherd.Branch` object that an `on_branch` handler receives."""
    view = Branch.__new__(Branch)
    view._parsed_uri = None
    view._target = target
    view._gateway = gateway
    return view


def to_internal_target(target: Target | Uri | str) -> InternalTarget:
    """Convert a `sipherd.Target` or a URI from the policy to the core's internal target object."""
    if isinstance(target, Target):
        view = target
        return view._target
    return target_for(parse_and_validate_target_uri(target).raw, b"", b"")


def parse_uri_from_policy(uri: Uri | str) -> InternalUri:
    """Parse a URI that the policy has passed to the API. An invalid URI raises ValueError instead
    of `BadMessage`, because it is the policy's error and not the SIP sender's.
    """
    if isinstance(uri, Uri):
        view = uri
        return view._uri
    try:
        return parse_uri(encode_text(uri))
    except BadMessage as error:
        raise ValueError(f"{uri!r} is not a valid URI: {error.reason}") from None


def parse_and_validate_target_uri(uri: Uri | str) -> InternalUri:
    """Parse a Request-URI from the policy; raise ValueError if a request cannot be sent to it."""
    parsed = parse_uri_from_policy(uri)
    # "pbx.example.com:5060" is a valid absolute URI
    if not parsed.is_sip and parsed.scheme not in _NON_SIP_TARGET_SCHEMES:
        raise ValueError(f'a target must start with "sip:", "sips:", "tel:" or "urn:": {uri!r}')
    if not parsed.user and isinstance(uri, str) and uri.startswith(("sip:@", "sips:@")):
        raise ValueError(f'the user part before "@" is empty: {uri!r}')
    return parsed


def validate_and_encode_next_hop(uri: Uri | str | None) -> bytes:
    """Validate that a next hop from the policy is a SIP or SIPS URI, and return it as bytes; return
    empty bytes for None.
    """
    if uri is None:
        return b""
    parsed = parse_uri_from_policy(uri)
    if not parsed.is_sip:
        raise ValueError(f'a next hop must start with "sip:" or "sips:": {uri!r}')
    return parsed.raw


def header_line(name: str, value: str | Uri) -> bytes:
    """Format one header line; raise ValueError for an invalid name or a control character."""
    changes = HeaderChanges(None)  # type: ignore[arg-type]  # adding a line reads no message
    changes.add(encode_text(name), encode_text(value))
    return changes.added_lines()


def copy_target(target: InternalTarget) -> InternalTarget:
    """Return a copy of a target and of its fallback flows."""
    copy = InternalTarget.__new__(InternalTarget)
    copy.uri = target.uri
    copy.received = target.received
    copy.path = target.path
    copy.next_hop = target.next_hop
    copy.socket = target.socket
    copy.q = target.q
    copy.our_name = target.our_name
    copy.methods = target.methods
    copy.flags = target.flags
    copy.instance_id = target.instance_id
    copy.version = target.version
    copy.origin = target.origin
    copy.response_timeout_s = target.response_timeout_s
    copy.headers = target.headers
    copy.removed_headers = target.removed_headers
    copy.push_notification_data = target.push_notification_data
    copy.forward = target.forward
    copy.aor = target.aor
    copy.remote_binding = target.remote_binding
    copy.source_hosts_of_register = target.source_hosts_of_register
    copy.uri_source_flags = target.uri_source_flags
    copy.is_fixed_contact = target.is_fixed_contact
    flow = target.fallback_outbound_flow
    copy.fallback_outbound_flow = None if flow is None else copy_target(flow)
    return copy
