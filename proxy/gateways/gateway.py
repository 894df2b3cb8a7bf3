"""Gateway definitions, their runtime form in workers, and gateway sets."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import cython

from proxy.registrar.lookup import Target, target_for
from proxy.shm.hash_functions import fnv1a, mix64

# When a gateway from a database table is health-checked, according to its probe_mode.
PROBE_ALWAYS: Final = 0
PROBE_WHILE_DOWN: Final = 1
PROBE_NEVER: Final = 2
# The routing snapshot stores this many fields of a `GatewayEntry` by position, and the others by name.
_POSITIONAL_FIELD_COUNT: Final = 21
# fields for outbound registration, in the order used by messages and checksums
REGISTRATION_FIELDS: Final = (
    *("registrar", "uri", "aor", "contact", "contact_params", "third_party_registrant"),
    *("register", "socket", "username", "password"),
)


class GatewayEntry(NamedTuple):
    """The complete definition of one gateway, from a configuration section or a table row.

    Add new fields at the end, with the setting or database column that supplies the value.
    """

    name: str
    uri: str
    enabled: bool = True
    weight: int = 1
    priority: int = 1
    calls: int = 0
    per_second: int = 0
    prefix: str = ""
    strip: int = 0
    socket: str = ""
    attrs: str = ""
    description: str = ""
    number: int = 0  # ID of its database row
    resource: str = "calls"  # load_balancer's name for its capacity
    username: str = ""
    password: str = ""
    register: int = 0  # expiry of our outbound registration in seconds; 0 = do not register
    registrar: str = ""  # only if different from `uri`
    aor: str = ""
    contact: str = ""
    tag: str = ""  # sharing tag; the node that is active for it registers
    contact_params: str = ""  # Contact header parameters, including semicolons
    third_party_registrant: str = ""  # registrant for third-party registration
    probing: int = PROBE_ALWAYS  # when it gets OPTIONS pings
    our_name: str = ""  # the host and port that we advertise to it
    user: str = ""  # replaces the dialled number in the Request-URI
    sources: tuple[str, ...] = ()  # further networks that it sends requests from
    domain_uri: str = ""  # names the gateway in Request-URIs if `uri` is its outbound proxy
    carrier: str = ""  # the name of its rate deck

    @property
    def call_limits_by_resource(self) -> dict[str, int]:
        """The gateway's concurrent call limit for each resource that it offers.

        As in OpenSIPS' load_balancer, a resource is a kind of service, such as transcoding. A
        resource without a limit of its own has the gateway's `calls` limit.
        """
        parts = [part.partition("=") for part in self.resource.split(";") if part.strip()]
        return {name.strip(): int(limit or self.calls) for name, _, limit in parts}

    @property
    def resource_limits(self) -> dict[bytes, int]:
        """The gateway's concurrent call limit for each load_balancer resource, such as transcoding.

        Each key combines the gateway's name and the resource (see `gateway_call_counter_key`).
        The result is empty if the `resource` field specifies no limit (`name=limit`).
        """
        if "=" not in self.resource:
            return {}
        return {
            gateway_call_counter_key(self.name, item).encode(): limit
            for item, limit in self.call_limits_by_resource.items()
        }

    @property
    def outbound_registration_settings(self) -> tuple[Any, ...]:
        """The values of the settings for registering at this gateway; any change needs a new REGISTER."""
        return tuple(getattr(self, registration_field) for registration_field in REGISTRATION_FIELDS)

    @property
    def positional_fields(self) -> tuple[Any, ...]:
        """The values that the routing snapshot stores by position."""
        return tuple(self)[:_POSITIONAL_FIELD_COUNT]

    @property
    def non_empty_optional_fields(self) -> dict[str, Any]:
        """The non-empty fields that the routing snapshot stores by name."""
        pairs = zip(self._fields[_POSITIONAL_FIELD_COUNT:], tuple(self)[_POSITIONAL_FIELD_COUNT:], strict=True)
        return {name: value for name, value in pairs if value}


@cython.cclass
class Gateway:
    """Runtime form of a gateway for selection and routing, with SIP strings as bytes.

    `state_table_row` is its index in the shared gateway state table.
    """

    def __init__(self, definition: GatewayEntry, state_table_row: int, keeps_request_uri: bool = False) -> None:
        self.definition = definition
        self.state_table_row = state_table_row
        self.keeps_request_uri = keeps_request_uri  # forward the Request-URI unchanged
        self.name = definition.name
        self.name_bytes = definition.name.encode()
        self.uri = definition.uri.encode()
        self.weight = definition.weight
        self.priority = definition.priority
        self.max_concurrent_calls = definition.calls
        self.max_calls_per_second = definition.per_second
        self.prefix = definition.prefix.encode()
        self.strip = definition.strip
        self.socket = definition.socket.encode()
        self.attrs = definition.attrs
        self.username = definition.username.encode()
        self.password = definition.password.encode()
        self.advertised_hostport = definition.our_name.encode()
        self.fixed_request_uri_user = definition.user.encode()
        self.name_hash = mix64(fnv1a(self.name_bytes, 0))
        self.address = _uri_host_port_params(self.uri)

    def __repr__(self) -> str:
        return f"<Gateway {self.name} {self.uri.decode('ascii', 'replace')}>"

    def build_target_keeping_request_uri(self, request_uri: bytes) -> Target:
        """Return a target that sends a request to this gateway without changing its Request-URI."""
        target: Target = target_for(request_uri)
        target.received = self.address
        target.socket = self.socket
        target.our_name = self.advertised_hostport
        return target

    def build_target(self, request_uri: bytes, user: bytes, skip_strip_and_prefix: bool = False) -> Target:
        """Return the target for sending a request for the number `user` to this gateway.

        The gateway's `strip` and `prefix` settings are applied to the number, unless
        `skip_strip_and_prefix` is set.
        """
        domain_uri = self.definition.domain_uri
        domain = _uri_host_port_params(domain_uri.encode()) if domain_uri else self.address
        if self.fixed_request_uri_user:
            target = target_for(b"sip:" + self.fixed_request_uri_user + b"@" + domain)
        elif self.keeps_request_uri:
            target = target_for(request_uri)
            target.received = self.address
        else:
            if not skip_strip_and_prefix:
                user = self.prefix + user[self.strip :]
            target = target_for(b"".join((b"sip:", user, b"@" if user else b"", domain)))
        if domain_uri:
            target.received = self.address
        target.socket = self.socket
        target.our_name = self.advertised_hostport
        return target


def gateway_call_counter_key(name: str, load_balancer_resource: str) -> str:
    """Return the dialog profile value under which calls to a gateway are counted.

    It is the gateway's name, followed by the load_balancer `load_balancer_resource` if one is
    given.
    """
    return f"{name} {load_balancer_resource}" if load_balancer_resource else name


def _uri_host_port_params(uri: bytes) -> bytes:
    """Return a URI's host, port and parameters, adding transport=tls for a sips: URI.

    See RFC 3261 §26.2.2.
    """
    scheme, _, rest = uri.partition(b":")
    address = rest.rpartition(b"@")[2]
    if scheme.lower() != b"sips":
        return address
    hostport, *params = address.split(b";")
    other_params = [param for param in params if not param.lower().startswith(b"transport=")]
    return b";".join([hostport, *other_params, b"transport=tls"])


class GatewaySet:
    """A group of interchangeable gateways for load balancing and failover.

    `selection_strategy` is the strategy for selecting a gateway, such as by weight. If
    `balances_across_priorities` is True, any gateway in the set can be the first choice. Priority
    then determines only the order of failover, as in OpenSIPS' dispatcher.
    """

    def __init__(
        self, members: list[Gateway], selection_strategy: int, balances_across_priorities: bool = False
    ) -> None:
        self.members = members
        self.selection_strategy = selection_strategy
        self.balances_across_priorities = balances_across_priorities
        # members with the lowest priority value; computed on first use
        self.top_priority_gateways: list[Gateway] = []
        self.cumulative_weights: list[int] = []  # cumulative weights of those members

    def compute_top_priority_gateways(self) -> list[Gateway]:
        """Compute and return the gateways among which a call's first attempt is balanced, normally
        those with the best priority.
        """
        self.top_priority_gateways, self.cumulative_weights = [], []
        lowest = min([gateway.priority for gateway in self.members]) if self.members else 0
        total = 0
        for gateway in self.members:
            if self.balances_across_priorities or gateway.priority == lowest:
                total += gateway.weight
                self.top_priority_gateways.append(gateway)
                self.cumulative_weights.append(total)
        return self.top_priority_gateways
