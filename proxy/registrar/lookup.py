"""Location lookup: from an address of record (AoR) to the targets of its registered contacts."""

from __future__ import annotations

from typing import Any

import cython

from proxy.registrar.binding import LocationErrorCounts
from proxy.registrar.layout import (
    ALLOWED_METHODS_OFFSET,
    BINDING_HEADER_BYTES,
    BINDING_STRING_COUNT,
    BINDING_VERSION_OFFSET,
    CONTACT_STRING_INDEX,
    FLAGS_OFFSET,
    HEADER_BYTES,
    IS_UNRESPONSIVE_OFFSET,
    NO_Q_VALUE,
    ORIGIN_NODE_OFFSET,
    PATH_STRING_INDEX,
    Q_VALUE_OFFSET,
    RECEIVED_ADDRESS_STRING_INDEX,
    REG_ID_OFFSET,
    REGISTERED_FROM_HOSTS_FIELD,
    SIP_INSTANCE_STRING_INDEX,
    SOCKET_STRING_INDEX,
    TARGET_FROM_REGISTRATION_FLAG,
)
from proxy.registrar.methods import ALL_METHODS_MASK, METHOD_BITS, OTHER_METHOD_BIT
from proxy.registrar.push import PUSH_CONTACT_URI_SUFFIX, PushRecipient, read_binding_push_data
from proxy.registrar.record import (
    binding_count,
    is_binding_live,
    offset_after_binding_strings,
    offset_of_binding_string,
    read_binding_text_field,
)
from proxy.shm.named_values import find_value_by_name
from proxy.shm.table import SharedHashTable

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64
    from proxy.shm.named_values import validate_and_count_name_value_pairs

DEFAULT_Q = 1000  # RFC 3261 §20.10 gives no default, but §16.6 needs an order
# the smallest size of that optional field, including its length fields
_MIN_BYTES_OF_REGISTER_SOURCE_FIELD = len(REGISTERED_FROM_HOSTS_FIELD) + 4
_UNRESPONSIVE_CONTACT_Q_VALUE = -1  # a contact that fails its NAT pings is tried last


@cython.freelist(64)
@cython.cclass
class Target:
    """A destination for a request: a registered contact or a plain URI, with its routing.

    Attributes:
        fallback_outbound_flow: Another flow to the same phone (RFC 5626) or a spare contact, tried if this one fails.
        next_hop: A SIP URI to send to instead of `uri`, or b"".
        socket: The listener to send from, as `host:port`; b"" selects one automatically.
        headers: Extra header lines for this target only.
        removed_headers: The names of headers that this target does not get, or None.
        origin: The ID of the cluster node on which the contact registered.
        methods: The bitmask of the SIP methods that the contact allows; 0 for a plain URI.
        flags: The binding's flags, such as `FLAG_BEHIND_NAT`.
        version: The binding's version, which tells which outbound flow is the newest.
        response_timeout_s: Response timeout in seconds; 0 uses the default.
        push_notification_data: The phone's push notification data, or None.
        forward: The forward for which it stands (fork_group.py), or None.
    """

    uri: bytes
    received: bytes
    path: bytes
    next_hop: bytes
    socket: bytes
    q: int
    our_name: bytes  # the name that we advertise to it, if not our address
    methods: int
    flags: int
    instance_id: bytes  # the phone's +sip.instance, if this is an outbound flow
    version: int
    origin: int
    response_timeout_s: float
    fallback_outbound_flow: Target | None
    remote_binding: Target | None  # the contact behind this target, if the target leads to its home node
    headers: bytes
    removed_headers: tuple[bytes, ...] | None
    push_notification_data: PushRecipient | None
    forward: Any
    aor: bytes  # the binding's AoR; empty for any other target
    # the hosts that its REGISTER passed; empty if the target leads back to the source
    source_hosts_of_register: bytes
    uri_source_flags: int  # who supplied the URI (layout.py)
    is_fixed_contact: bool  # the operator has provisioned it for a user

    def __repr__(self) -> str:
        return f"<Target {self.uri!r} q={self.q} received={self.received!r}>"


def lookup(
    table: SharedHashTable, aor_key: bytes, method: str, now: int, error_counts: LocationErrorCounts | None = None
) -> list[Target]:
    """Return targets for an AoR's live contacts that allow `method`, highest q first.

    An empty `method` matches every contact.
    """
    payload = table.read(aor_key)
    targets: list[Target] = []
    if payload is None:
        return targets
    count = binding_count(payload)
    if count < 0:
        if error_counts is not None:
            error_counts.corrupt_records += 1
        return targets
    # Many phones accept an MWI NOTIFY without listing NOTIFY in Allow.
    method_bit = METHOD_BITS.get(method, OTHER_METHOD_BIT) if method and method != "NOTIFY" else 0
    flows = 0
    offset = HEADER_BYTES
    for _ in range(count):
        if is_binding_live(payload, offset, now):
            methods = get_u32(payload, offset + ALLOWED_METHODS_OFFSET)
            if method_bit == 0 or methods & method_bit:
                target = _target_from_binding(payload, offset, methods)
                target.aor = aor_key
                if get_u32(payload, offset + REG_ID_OFFSET):
                    target.instance_id = read_binding_text_field(payload, offset, SIP_INSTANCE_STRING_INDEX).lower()
                    target.version = get_u64(payload, offset + BINDING_VERSION_OFFSET)
                    flows += 1
                if target.uri.endswith(PUSH_CONTACT_URI_SUFFIX):
                    target.push_notification_data = read_binding_push_data(payload, offset, aor_key)
                    # a push client may ignore pings, so it keeps its q
                    if target.q == _UNRESPONSIVE_CONTACT_Q_VALUE:
                        q = get_u16(payload, offset + Q_VALUE_OFFSET)
                        target.q = DEFAULT_Q if q == NO_Q_VALUE else q
                targets.append(target)
        offset += BINDING_HEADER_BYTES
    if flows > 1:
        targets = _one_flow_per_phone(targets)
    if len(targets) > 1:
        targets.sort(key=_q_sort_key)
    return targets


def _one_flow_per_phone(targets: list[Target]) -> list[Target]:
    """Return the targets with only the newest outbound flow of each phone (RFC 5626 §7).

    The phone's other flows are linked through `Target.fallback_outbound_flow`, to be tried if that
    one fails.
    """
    by_instance: dict[bytes, Target] = {}
    superseded: list[Target] = []
    for target in sorted(targets, key=_flow_sort_key, reverse=True):
        if target.instance_id:
            newer = by_instance.get(target.instance_id)
            if newer is not None:
                newer.fallback_outbound_flow = target
                superseded.append(target)
            by_instance[target.instance_id] = target
    return [target for target in targets if target not in superseded]


def _target_from_binding(payload: bytes, offset: int, methods: int) -> Target:
    """Build the `Target` through which a request is forwarded to a registered contact.

    `offset` is the binding's offset in the location record `payload`, which must already be
    validated. `methods` is the bit mask of the SIP methods that the contact allows.
    """
    target = Target.__new__(Target)
    target.uri = read_binding_text_field(payload, offset, CONTACT_STRING_INDEX)
    target.received = read_binding_text_field(payload, offset, RECEIVED_ADDRESS_STRING_INDEX)
    if is_sips(target.uri) and b";flow=" not in target.received:
        target.received = b""  # use TLS to the contact, unless the phone has opened a connection
    target.path = read_binding_text_field(payload, offset, PATH_STRING_INDEX)
    target.socket = read_binding_text_field(payload, offset, SOCKET_STRING_INDEX)
    q = get_u16(payload, offset + Q_VALUE_OFFSET)
    target.q = DEFAULT_Q if q == NO_Q_VALUE else q
    if get_u16(payload, offset + IS_UNRESPONSIVE_OFFSET):
        target.q = _UNRESPONSIVE_CONTACT_Q_VALUE
    target.methods = methods
    target.flags = get_u16(payload, offset + FLAGS_OFFSET)
    target.origin = get_u16(payload, offset + ORIGIN_NODE_OFFSET)
    target.response_timeout_s = 0.0
    target.instance_id = b""
    target.version = 0
    target.fallback_outbound_flow = target.remote_binding = None
    target.push_notification_data = target.removed_headers = target.forward = None
    target.headers = target.next_hop = target.our_name = target.aor = b""
    target.is_fixed_contact = False
    target.source_hosts_of_register = read_source_hosts_of_binding(payload, offset)
    target.uri_source_flags = TARGET_FROM_REGISTRATION_FLAG if target.source_hosts_of_register else 0
    return target


def read_source_hosts_of_binding(location_record: bytes, binding_offset: int) -> bytes:
    """Return the source and Via hosts of the REGISTER that created a stored binding.

    The hosts are stored, for toll fraud checks, only if requests for the binding go to a host other
    than the one that sent the REGISTER. For all other bindings the result is empty.
    `binding_offset` is the binding's offset in the record.
    """
    start = offset_of_binding_string(location_record, binding_offset, BINDING_STRING_COUNT)
    end = offset_after_binding_strings(location_record, binding_offset)
    if (
        end - start < _MIN_BYTES_OF_REGISTER_SOURCE_FIELD
        or validate_and_count_name_value_pairs(location_record, start, end, 0xFF, 0xFFFF) < 0
    ):
        return b""
    return find_value_by_name(location_record[start:end], REGISTERED_FROM_HOSTS_FIELD) or b""


def is_sips(uri: bytes) -> bool:
    """Return True if `uri` has the sips: scheme, which requires TLS (RFC 3261 §26.2.2)."""
    p = uri
    return len(uri) > 5 and p[4] == ord(":") and (p[3] == ord("s") or p[3] == ord("S"))


def has_tls_transport(address: bytes) -> bool:
    """Return True if an address has the transport parameter tls or wss."""
    return b";transport=tls" in address or b";transport=wss" in address


def _q_sort_key(target: Target) -> int:
    return -target.q


def _flow_sort_key(target: Target) -> tuple[bool, int]:
    return target.q != _UNRESPONSIVE_CONTACT_Q_VALUE, target.version


def has_live_binding(table: SharedHashTable, aor_key: bytes, now: int) -> bool:
    """Return True if the AoR has at least one live contact."""
    return len(lookup(table, aor_key, "", now)) > 0


def target_for(uri: bytes, next_hop: bytes = b"", socket: bytes = b"") -> Target:
    """Return a target for a URI that does not come from a registration.

    `next_hop` is a SIP URI to send the request to instead of `uri`. `socket` is the listener to
    send from, as `host:port`; by default it is selected automatically.
    """
    if next_hop and not next_hop.startswith((b"sip:", b"sips:")):
        raise ValueError(f"next_hop must be a SIP URI, not {next_hop!r}")
    target = Target.__new__(Target)
    target.uri = uri
    target.received = target.path = target.headers = target.our_name = b""
    target.aor = target.source_hosts_of_register = b""
    target.uri_source_flags = 0
    target.is_fixed_contact = False
    target.next_hop = next_hop
    target.socket = socket
    target.q = DEFAULT_Q
    target.methods = 0
    target.flags = target.version = target.origin = 0
    target.response_timeout_s = 0.0
    target.instance_id = b""
    target.fallback_outbound_flow = target.remote_binding = None
    target.push_notification_data = target.removed_headers = target.forward = None
    return target


def target_for_forward(uri: bytes, aor: bytes, forward: Any) -> Target:
    """Return a target that stands for a user's forward. Permissions and privacy treat it as a phone of that user."""
    target = target_for(uri, b"", b"")
    target.aor, target.methods, target.forward = aor, ALL_METHODS_MASK, forward
    return target


def target_for_fixed_contact(uri: bytes, aor: bytes, response_timeout_s: float) -> Target:
    """Return the target for a contact that the operator has provisioned for the user `aor`."""
    target = target_for(uri)
    target.aor = aor
    target.methods = ALL_METHODS_MASK
    target.response_timeout_s = response_timeout_s
    target.is_fixed_contact = True
    return target


def link_spare_contact(target: Target, spare: Target | None) -> None:
    """Make `spare` the failover target of the fixed contact `target`."""
    target.fallback_outbound_flow = spare
