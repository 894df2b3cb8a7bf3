"""The topology hiding state of a call, and the Contact with this server's address that replaces
each party's real Contact.

    <sip:192.0.2.100:5060;did=1.2.3;th=2>       the state is in the dialog record
    <sip:192.0.2.100:5060;thinfo=kD0x…;th=2>    the state is encrypted in the URI
    <sip:192.0.2.100:5060>                      the From or To tag identifies the call
    <sip:did.1.2.3.th.2@192.0.2.100:5060>       the first form, for UAs that drop parameters

The `th` parameter says which party the Contact leads to.
"""

from __future__ import annotations

import cython

from proxy.dialog.encoding.optional_fields import TOPOLOGY_HIDING_FIELD
from proxy.dialog.view import DialogView, Party
from proxy.limits.bounds import MAX_DIALOG_LEGS
from proxy.shm.named_values import decode_pairs, encode_pairs, find_value_by_name
from proxy.sip.headers import split_commas
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.sip.grammar import PARAM_CHARS, contains_text, find_text, slice_bytes, slice_equals, span_param

FLAG_HAS_DIALOG_RECORD = b"t"  # flag: the call has a dialog record
FLAG_KEEP_CONTACT_USER = b"u"  # flag: Contacts keep their user part
FLAG_PARAMS_IN_CONTACT_USER = b"n"  # flag: our parameters are encoded in the user part
FLAG_B2BUA = b"b"  # flag: B2BUA mode, with our own tags and CSeq numbers
FLAG_AES_SIV = b"a"  # flag: the Call-ID and tags are encrypted with AES-SIV, and not with the cipher of release 1.4
_ALL_HIDING_FLAG_LETTERS = (
    FLAG_HAS_DIALOG_RECORD + FLAG_KEEP_CONTACT_USER + FLAG_PARAMS_IN_CONTACT_USER + FLAG_B2BUA + FLAG_AES_SIV
)
# key suffix after a callee's tag: its CSeq offset, set by its first request
_CSEQ_OFFSET_KEY_SUFFIX = b"\0"
DIRECTION_TO_CALLER = b"1"
DIRECTION_TO_CALLEE = b"2"
HIDING_STATE_FIELD_COUNT = 5
_HIDING_FIELD = TOPOLOGY_HIDING_FIELD  # a C variable (see the .pxd)


class TopologyHidingState:
    """Topology hiding state of one dialog.

    `flags` holds the flag letters, then the caller's CSeq offset, then a slash and the callee's
    CSeq offset. The offsets make each party's first request appear with CSeq 1. `call_id_prefix` is
    the prefix of the callee's Call-ID, if the callee gets a separate Call-ID.

    `server_routes`, `routes_to_caller` and `routes_to_callee` are comma-separated Route values.
    `server_routes` holds this server's own entries, starting with the entry that faces the callee.
    The other two are the route sets from this server to each party.
    """

    def __init__(
        self,
        flags: bytes = b"",
        call_id_prefix: bytes = b"",
        server_routes: bytes = b"",
        routes_to_caller: bytes = b"",
        routes_to_callee: bytes = b"",
    ) -> None:
        self.flags = flags
        self.call_id_prefix = call_id_prefix
        self.server_routes = server_routes
        self.routes_to_caller = routes_to_caller
        self.routes_to_callee = routes_to_callee
        self.has_dialog_record = contains_text(flags, FLAG_HAS_DIALOG_RECORD)
        self.is_b2bua = contains_text(flags, FLAG_B2BUA)  # we use our own tags and CSeq numbers
        # Each leg has its own session timer, which needs a dialog record to store the refresher.
        self.has_session_timers = self.is_b2bua and self.has_dialog_record

    def to_fields(self) -> list[bytes]:
        """Return the topology hiding state as a list of byte strings, in the order of the constructor's arguments."""
        return [self.flags, self.call_id_prefix, self.server_routes, self.routes_to_caller, self.routes_to_callee]

    def dialog_id(self) -> bytes:
        """Return the dialog ID from the `did` parameter of this server's own Route entry."""
        return find_parameter_value(self.server_routes, b";did=")

    def needs_callee_cseq_offset(self) -> bool:
        """Return True if a call in B2BUA mode has no CSeq offset for the callee's requests yet.

        The offset is set by the callee's first request, so that this request reaches the caller
        with CSeq 1.
        """
        return self.has_session_timers and not contains_text(self.flags, b"/")

    def cseq_offset(self, to_callee: bool) -> int:
        """Return the number that B2BUA mode subtracts from the CSeq of requests to the callee (if
        `to_callee`) or to the caller.
        """
        if not self.is_b2bua:
            return 0
        caller_offset, _, callee_offset = self.flags.strip(_ALL_HIDING_FLAG_LETTERS).partition(b"/")
        return int((caller_offset if to_callee else callee_offset) or 0)


def read_hiding_state(party: Party) -> TopologyHidingState | None:
    """Return the topology hiding state of a party's leg, or None if hiding is not used."""
    hiding_field = party.dialog.get_optional_field(_HIDING_FIELD)
    if not hiding_field:
        return None
    caller, callee = (party, party.other) if party.is_caller else (party.other, party)
    return _parse_hiding_state(hiding_field, callee.callee_tag, caller.route_set, callee.route_set)


def is_dialog_in_b2bua_mode(call: DialogView) -> bool:
    """Return True if a call is in B2BUA mode."""
    return contains_text(call.get_entry(_HIDING_FIELD, b"").partition(b" ")[0], FLAG_B2BUA)


def _parse_hiding_state(
    hiding_field: bytes, tag: bytes, to_caller: bytes, to_callee: bytes
) -> TopologyHidingState | None:
    own_routes = find_value_by_name(hiding_field, tag)
    if own_routes is None:
        return None
    shared_fields = find_value_by_name(hiding_field, b"") or b" "
    space = find_text(shared_fields, b" ")
    flags, prefix = (shared_fields, b"") if space < 0 else (shared_fields[:space], shared_fields[space + 1 :])
    cseq_offset = find_value_by_name(hiding_field, tag + _CSEQ_OFFSET_KEY_SUFFIX) or b""
    return TopologyHidingState(flags + cseq_offset, prefix, own_routes, to_caller, to_callee)


def topology_hiding_state_after_transfer(hiding_state: TopologyHidingState) -> TopologyHidingState:
    """Return the topology hiding state for a party that had none before a transfer bridged it to a
    call that has `hiding_state`.

    The result hides the routes, but does not change the party's Call-ID, tags or CSeq numbers.
    """
    return TopologyHidingState(
        FLAG_HAS_DIALOG_RECORD,
        b"",
        hiding_state.server_routes,
        hiding_state.routes_to_caller,
        hiding_state.routes_to_callee,
    )


def are_own_record_routes_stored(call: DialogView, tag: bytes, hiding_state: TopologyHidingState) -> bool:
    """Return True if the dialog record already has `hiding_state.server_routes` for the callee with the To tag `tag`.

    These routes are this server's own Record-Route entries, which topology hiding removes from
    messages.
    """
    return call.get_entry(_HIDING_FIELD, tag) == hiding_state.server_routes


def put_hiding_state(call: DialogView, callee_tag: bytes, hiding_state: TopologyHidingState, call_id: bytes) -> bool:
    """Record a callee's topology hiding state, and the masked `call_id` if any. Return False if it was known."""
    pairs = dict(decode_pairs(call.get_optional_field(_HIDING_FIELD)))
    # drop untracked early dialogs so that they cannot fill the record
    if len(pairs) > 2 * MAX_DIALOG_LEGS:
        for name in list(pairs):
            if call.find_party(name.removesuffix(_CSEQ_OFFSET_KEY_SUFFIX)) is None:
                del pairs[name]
    pairs[b""], pairs[callee_tag] = hiding_state.flags + b" " + hiding_state.call_id_prefix, hiding_state.server_routes
    if call_id:
        call.callee_call_id = call_id
    return call.put_optional_field(_HIDING_FIELD, encode_pairs([*pairs.items()]))


def put_callee_cseq_offset(caller: Party, first_cseq: int) -> bool:
    """Record what B2BUA mode subtracts from the CSeq of each request to the caller. Return False if it was known.

    The offset makes the callee's first request, with CSeq `first_cseq`, reach the caller as CSeq 1.
    If this server has already sent a request on the callee's behalf, the offset is 0.
    """
    name, offset = caller.callee_tag + _CSEQ_OFFSET_KEY_SUFFIX, b"/%d" % (0 if caller.own_cseq else first_cseq - 1)
    return not caller.dialog.get_entry(_HIDING_FIELD, name) and caller.dialog.put_entry(_HIDING_FIELD, name, offset)


def build_topology_hiding_contact(
    hiding_state: TopologyHidingState, direction: bytes, contact: bytes, call_info_param: bytes = b""
) -> bytes:
    """Build the Contact value that hides a party's real Contact behind this server's address.

    `direction` says whether the party is the caller or the callee, and `contact` is its real URI.
    `call_info_param` is the URI parameter that identifies the call if there is no dialog record.
    """
    route = hiding_state.server_routes
    if contains_text(route, b","):  # use the address under which the recipient knows this server
        route = split_commas(route)[0 if direction == DIRECTION_TO_CALLER else -1]
    end = find_text(route, b";lr")
    if end < 0:
        raise ValueError("a Route of this server without lr")
    if end > 5 and slice_equals(route, end - 5, end, b":5060"):
        end -= 5
    hostport = route[len(b"<sip:") : end]
    user = parse_uri(contact).user if contact and contains_text(hiding_state.flags, FLAG_KEEP_CONTACT_USER) else b""
    if call_info_param or not hiding_state.is_b2bua:
        call_info_param = (call_info_param or b";did=" + hiding_state.dialog_id()) + b";th=" + direction
    if contains_text(hiding_state.flags, FLAG_PARAMS_IN_CONTACT_USER):
        user_suffix = call_info_param.replace(b";", b".").replace(b"=", b".")
        user, call_info_param = (user + user_suffix).removeprefix(b"."), b""
    return b"".join((b"<sip:", user, b"@" if user else b"", hostport, call_info_param, b">"))


def find_parameter_value(text: bytes, name: bytes) -> bytes:
    """Return the value that follows `name` (such as `;did=`) in `text`, or empty bytes."""
    start = find_text(text, name)
    if start < 0:
        return b""
    start += len(name)
    return slice_bytes(text, start, span_param(text, start, len(text), PARAM_CHARS))


def move_user_part_to_parameters(uri: bytes) -> bytes:
    """Turn topology hiding data in a URI's user part back into URI parameters.

    For example, `sip:did.1.2.3.th.2@host` becomes `sip:host;did=1.2.3;th=2`. Any other URI is
    returned unchanged.
    """
    if not contains_text(uri, b".th."):
        return uri
    user_part, _, host_part = uri.partition(b"@")
    user_part, _, direction = user_part.rpartition(b".th.")
    start = max(user_part.rfind(b"did."), user_part.rfind(b"thinfo."))
    if start < 0:
        return uri
    name, _, text = user_part[start:].partition(b".")
    return b"sip:%b;%b=%b;th=%b" % (host_part, name, text, direction)
