"""The state that all branches of a forwarded request share, and the building of the request that is
sent on each branch (RFC 3261 §16.6).
"""

from __future__ import annotations

from typing import Any

import cython

from proxy.constants import FIRST_STREAM_LISTENER_ID
from proxy.core.context import WorkerContext
from proxy.core.header_changes import HeaderChanges
from proxy.core.next_hop.flows import format_connection_id
from proxy.core.next_hop.locate import copy_uri_with_default_transport, hop_address_if_ip_literal, next_hop
from proxy.core.privacy import (
    PRIVATE_HEADERS,
    asks_for_identity_privacy,
    has_passport_of_anonymous_caller,
    strip_identity_headers,
)
from proxy.core.signing.flow_token import (
    CALLEE_FLOW_TOKEN_PARAM,
    CALLER_FLOW_TOKEN_PARAM,
    build_flow_token,
    nat_address_from_flow_tokens,
    rewrite_contact_with_nat_address,
)
from proxy.core.signing.from_to_token import (
    CALLER_CONTACT_TOKEN_PARAM,
    FROM_TO_TOKEN_PARAM,
    decrypt_header_values_from_route,
    encrypt_header_values_for_route,
    replace_host_in_contact,
)
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_USES_MEDIA_RELAY
from proxy.dialog.feature_state.topology_hiding import TopologyHidingState
from proxy.dialog.feature_state.trunk import Trunk, find_trunk
from proxy.dialog.legs.nat import caller_nat_address
from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.registrar.lookup import Target
from proxy.sip.address import Address, parse_hostport_with_uri_params
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.header_ids import CONTACT, FROM, MAX_BREADTH, ROUTE, TO
from proxy.sip.headers import contact_uri, parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.patching import build_forwarded_request, top_via_with_received
from proxy.sip.uri import Uri, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import contains_text

_DEFAULT_MAX_FORWARDS = 70
_ADDRESS_CACHE_SIZE = 4_096
_DEFAULT_MAX_BREADTH = bounds.MAX_BREADTH
_MAX_ADDRESS_CACHE_KEY_BYTES = bounds.MAX_MEMOIZED_INPUT_BYTES
_NO_REWRITTEN_HEADERS: dict[int, bytes] = {}
_NO_ROUTES: list[bytes] = []
ANONYMOUS_FROM = b'"Anonymous" <sip:anonymous@anonymous.invalid>'  # RFC 3323 §4.1.1.3
# A Record-Route parameter that tells a node without the dialog record that the call is anchored. route.py collects
# those that start with "calle".
MEDIA_RELAY_ROUTE_PARAM = b";callee-relay"
# the same mark in the Via of an in-dialog request, whose responses have no Record-Route
MEDIA_RELAY_VIA_PARAM = b";anchored"
# target refresh methods: RFC 3261 §12.2, RFC 6665
_TARGET_REFRESH_METHODS = ("INVITE", "UPDATE", "NOTIFY", "REFER", "SUBSCRIBE")
_DEFAULT_MAX_BREADTH_LINE = b"Max-Breadth: %d\r\n" % _DEFAULT_MAX_BREADTH
_COPIED_ATTRIBUTES = (
    *("message", "request_uri", "addressed_uri", "is_uri_set_by_policy", "uri_from_3xx_or_refer", "loop_hash"),
    *("top_via", "source_host_and_connection", "own_route_count", "drops_last_route_value", "remaining_routes"),
    *("adds_record_route", "outgoing_listener", "flow_tokens", "extra_route_params", "our_name_in_responses"),
    *("dialog_id", "original_cseq", "authenticated_caller", "topology_hiding_state", "number_formats"),
)
_request_buffer = BytesBuilder()


@cython.freelist(64)
@cython.cclass
class ForwardingState:
    """The forwarding state of one request, from which the request of each branch is built.

    Attributes:
        own_route_count: How many Route values at the top are this server's, and are removed.
        drops_last_route_value: True if the last Route value is removed too, because a strict router
            put the Request-URI there.
        pending_header_changes: The policy's header changes.
        headers_before_rewrite: The received values of a rewritten From or To.
    """

    def init_forwarding_state(self, worker: WorkerContext, message: Message, source: Address, listener: int) -> None:
        """Initialise the forwarding state of a received request. It replaces `__init__`, which is
        slower in compiled code.
        """
        self.worker = worker
        self.message = message
        self.source = source
        self.listener = listener
        self.is_invite = message.data[message.start] == ord("I") and message.method == "INVITE"
        self.request_uri = message.request_uri
        self.addressed_uri = message.request_uri  # the sender's choice; strict routing takes it from Route
        self.top_via = b""
        # source host and connection, set when the first branch is built
        self.source_host_and_connection = b""
        self.own_route_count = 0
        self.drops_last_route_value = False
        self.adds_record_route = False
        self.pending_header_changes: HeaderChanges | None = None
        self.headers_before_rewrite: dict[int, bytes] = _NO_REWRITTEN_HEADERS
        self.outgoing_listener = -1  # the outgoing listener, if the Route names one (RFC 5658)
        self.loop_hash = -1
        self.forward_number = 0  # from 1, if this is the copy that routes a parallel forward (fork_group.py)
        self.remaining_routes: list[bytes] | None = None
        self.dialog_id = b""  # ID of the dialog that the request belongs to or creates
        self.dialog: Dialog | None = None  # that dialog, if the call is tracked
        self.original_cseq = 0  # the received CSeq if it is forwarded with another, else 0
        self.flow_tokens = b""  # flow tokens from our Route, with both parties' real addresses
        self.is_sent_by_caller = True  # whether the caller sent the request
        self.cached_route_params_for_caller: bytes | None = None
        # gateway targets tried, with their names
        self.gateways_tried: list[tuple[Target, bytes]] | None = None
        self.is_media_relay_available = True  # False if no media relay accepted the call
        self.authenticated_caller = b""  # the authenticated sender as user@domain
        self.command: Any = None  # what the request makes a phone do, if its branches need a check (branch_check.py)
        # for the Record-Route of the next branch (toll_fraud/guard.py)
        self.extra_route_params = b""
        self.uri_from_3xx_or_refer = b""  # the 3xx Contact or Refer-To that the policy is routing
        self.path_flow_tokens = b""  # flow tokens for a Path header to another registrar
        self.upstream_registration: Any = None  # the `UpstreamRegistration` of a REGISTER with binding tokens
        self.strips_path_from_response = False  # remove Path from the response
        self.topology_hiding_state: TopologyHidingState | None = None
        self.is_uri_set_by_policy = False
        self.follows_record = False  # it has the target and route of its dialog record (rule R29)
        self.is_sender_unverified = False  # its source does not fit the sender that its tags name
        self.is_source_checked = self.is_source_trusted = False  # the stored result of `has_trusted_source`
        self.our_name_in_responses = b""  # the sender's `our_name`, for the Contact of responses
        self.leg_route: Any = None  # the `LegRoute` to the recipient, if the request's URIs are not enough
        self.number_formats: Any = None  # the `NumberFormats`, if a called user has one

    def copy_from(self, other: ForwardingState) -> None:
        """Take over what the core and the policy have decided so far, but not the gateways that were tried."""
        for name in _COPIED_ATTRIBUTES:
            setattr(self, name, getattr(other, name))
        changes = other.pending_header_changes
        self.pending_header_changes = None if changes is None else changes.copy_with_headers_removed(())
        self.headers_before_rewrite = dict(other.headers_before_rewrite)

    def top_via_with_received(self) -> bytes:
        """Return the request's top Via with the `received` and `rport` parameters filled in. See
        RFC 3261 §18.2.1 and RFC 3581.
        """
        if not self.top_via:
            self.top_via = top_via_with_received(self.message, self.source)
        return self.top_via

    def header_changes(self) -> HeaderChanges:
        """Return the request's `HeaderChanges`, creating it on first use."""
        if self.pending_header_changes is None:
            self.pending_header_changes = HeaderChanges(self.message)
        return self.pending_header_changes

    def rewrite_from_to_or_call_id(self, header_id: int, value: bytes) -> None:
        """Rewrite From, To or Call-ID; `ReplyRewriter` restores the original in responses."""
        index = self.message.first_header_index(header_id)
        if not self.headers_before_rewrite:
            self.headers_before_rewrite = {}
        self.headers_before_rewrite[header_id] = self.message.value(index)
        self.cached_route_params_for_caller = None  # the token includes From and To
        self.header_changes().set_line_value(index, value)

    def set_request_uri(self, uri: bytes) -> None:
        """Change the Request-URI; loop detection keeps using the one that was received."""
        self.get_loop_hash()
        self.request_uri, self.is_uri_set_by_policy = uri, True

    def replace_route(self, request_uri: bytes, routes: list[bytes]) -> None:
        """Replace the Request-URI and all Route headers of an in-dialog request."""
        self.request_uri, self.remaining_routes = request_uri, routes
        self.drops_last_route_value = True  # makes `build_branch_request` write a new Route header
        self.loop_hash = -1

    def nat_address_from_flow_token(self, contact: bytes) -> bytes:
        """Return the real (NAT) address of the party to which an in-dialog request is going.

        It is taken from the flow token in this server's Route entry. The result is empty if there
        is none.
        """
        token_param = CALLEE_FLOW_TOKEN_PARAM if self.is_sent_by_caller else CALLER_FLOW_TOKEN_PARAM
        return nat_address_from_flow_tokens(
            self.worker.branch_and_route_signer, self.flow_tokens, token_param, self.message.call_id, contact
        )

    def fix_contact_after_nat_change(self) -> None:
        """Put the sender's real address into its Contact if its NAT mapping has changed mid-dialog."""
        message = self.message
        index = message.first_header_index(CONTACT)
        if index < 0 or message.method not in _TARGET_REFRESH_METHODS:
            return
        nat_address = caller_nat_address(message, self.source)
        if not nat_address or (
            self.pending_header_changes is not None and self.pending_header_changes.new_header_value(CONTACT)
        ):
            return
        contact = contact_uri(message.value(index))
        token_param = CALLER_FLOW_TOKEN_PARAM if self.is_sent_by_caller else CALLEE_FLOW_TOKEN_PARAM
        if (
            nat_address_from_flow_tokens(
                self.worker.branch_and_route_signer, self.flow_tokens, token_param, message.call_id, contact
            )
            != nat_address
        ):
            self.header_changes().set_line_value(index, rewrite_contact_with_nat_address(contact, nat_address))

    def get_remaining_routes(self) -> list[bytes]:
        """Return the Route values that remain after our own are removed."""
        if self.remaining_routes is None:
            self.remaining_routes = _NO_ROUTES
            if self.message.has(ROUTE):
                values = self.message.values(ROUTE)
                if self.drops_last_route_value:
                    values.pop()
                self.remaining_routes = values[self.own_route_count :]
        return self.remaining_routes

    def get_loop_hash(self) -> int:
        """Return the loop detection hash used in every branch of this request (RFC 5393 §4.2)."""
        if self.loop_hash < 0:
            routes = self.get_remaining_routes()
            route_text = b",".join(routes) if routes else b""
            self.loop_hash = self.worker.branch_and_route_signer.loop_hash(self.message, self.request_uri, route_text)
        return self.loop_hash

    def unsupported_option_tags(self) -> bytes:
        """Return the unsupported Proxy-Require options, comma-separated (RFC 3261 §16.3 step 5).

        A policy supports an option by removing it from the header. `privacy` (RFC 3323) is built
        in.
        """
        lines = self.header_changes().values_after_changes(b"Proxy-Require")
        options = [option for line in lines for option in split_commas(line)]
        return b", ".join(option for option in options if option.lower() != b"privacy")

    def resolve_target(self, target: Target, dns_result_receiver: Any) -> Address | None:
        """Return a target's address, or None if a DNS lookup was started for it.

        The lookup's result goes to `dns_result_receiver`. Raises BadMessage or NextHopUnreachable
        if the target is unusable.
        """
        if self.leg_route is not None and target.uri_source_flags and not target.next_hop and not target.methods:
            self.leg_route.resolve(dns_result_receiver.on_resolved)
            return None
        address = self.get_cached_target_address(target)
        if address is None:
            hop = next_hop(self.next_hop(target), self.worker.server_identity.transports)
            address = hop_address_if_ip_literal(hop)
            if address is None:
                self.worker.next_hop_resolver(hop.host, hop.port, hop.transport, dns_result_receiver.on_resolved)
            else:
                self.cache_target_address(target, address)
        return address

    def get_cached_target_address(self, target: Target) -> Address | None:
        """Return the address of a target whose host is an IP address, from a cache that saves
        parsing its URI. Return None if it is not cached, or if a Path, Route or next hop decides
        where the request goes.
        """
        if len(target.path) > 0 or len(target.next_hop) > 0 or len(self.get_remaining_routes()) > 0:
            return None
        address = self.worker.ip_literal_address_cache.get(
            target.received if target.received else self._address_cache_key(target)
        )
        if address is None and target.received:
            address = parse_hostport_with_uri_params(target.received)
            if address is not None:
                self.cache_target_address(target, address)
        return address

    def cache_target_address(self, target: Target, address: Address) -> None:
        """Cache a target's address for `get_cached_target_address`; a full cache is cleared first."""
        text = target.received or self._address_cache_key(target)
        if target.next_hop:
            return
        if not target.path and not self.get_remaining_routes() and len(text) <= _MAX_ADDRESS_CACHE_KEY_BYTES:
            if len(self.worker.ip_literal_address_cache) >= _ADDRESS_CACHE_SIZE:
                self.worker.ip_literal_address_cache.clear()
            self.worker.ip_literal_address_cache[text] = address

    def _address_cache_key(self, target: Target) -> bytes:
        """Return the cache key for the resolved address of a target.

        The key is the target's URI. If the outgoing listener is not UDP, its index is added. A user
        part that is a phone number is left out, so that all numbers at one host share an entry. Any
        other user part stays in the key, because a cache hit skips the parser that must validate
        such a URI.
        """
        key = target.uri
        if len(key) <= _MAX_ADDRESS_CACHE_KEY_BYTES and key.startswith(b"sip:"):
            for offset in range(len(b"sip:"), len(key)):
                if not ord("0") <= key[offset] <= ord("9") and key[offset] != ord("+"):
                    key = b"sip:" + key[offset:] if key[offset] == ord("@") else key
                    break
        if self.outgoing_listener < FIRST_STREAM_LISTENER_ID:
            return key
        return b"%d %b" % (self.outgoing_listener, key)

    def next_hop(self, target: Target) -> Uri:
        """Return the next-hop URI of a branch (RFC 3261 §16.6 step 7).

        The first of these that exists is used: the next hop set by the policy, the target's Path,
        the remaining Route, the target's received address, the target's URI.

        If a Route or target URI names no transport, an in-dialog request uses the transport from
        this server's own Route entry.
        """
        if target.next_hop:
            return parse_uri(target.next_hop)
        if target.path:
            return parse_uri(parse_name_addr(split_commas(target.path)[0]).uri)
        routes = self.get_remaining_routes()
        if routes:
            uri = parse_uri(parse_name_addr(routes[0]).uri)
        elif target.received:
            return parse_uri(b"sip:" + target.received)
        else:
            uri = parse_uri(target.uri)
        return copy_uri_with_default_transport(
            uri, self.worker.server_identity.outbound_transport(self.outgoing_listener)
        )

    def select_listener(self, target: Target, address: Address) -> int:
        """Return the index of the listener to send from, or -1 if none fits.

        The first choice is the target's own socket, which its registration or the policy has set.
        The second is the listener that this server's Route entry names. Otherwise any listener with
        an IP route to `address` is used.
        """
        identity = self.worker.server_identity
        listener = self.outgoing_listener
        if target.socket:
            listener = identity.listener_by_socket.get(target.socket, listener)
        return identity.select_listener(address, listener, self.listener)

    def make_via_branch(self, target: Target, attempt: int) -> bytes:
        """Return the Via branch parameter for forwarding the request to `target`.

        Each value of `attempt` gives another branch, so every address tried gets its own
        transaction.
        """
        signer, source = self.worker.branch_and_route_signer, self.source
        if not self.source_host_and_connection:
            self.source_host_and_connection = source.host + format_connection_id(source) if source.flow else source.host
        attempt += self.forward_number << 16  # another fork may call the same target
        target_hash = signer.hash_target_for_via_branch(target.uri, target.received, target.path, attempt)
        return signer.make_via_branch(self.message, self.source_host_and_connection, self.get_loop_hash(), target_hash)

    def build_branch_request(self, target: Target, branch: bytes, listener: int, max_breadth: int) -> bytes:
        """Build the bytes of the request that is forwarded to `target` from `listener`. `branch` is
        its Via branch parameter. `max_breadth` is its Max-Breadth value, or 0 to add none."""
        if self.topology_hiding_state is not None:
            topology = self.worker.features.topology_hiding_filter
            assert topology is not None
            return topology.build_outgoing_request(self, target, branch, listener, max_breadth)
        message, identity = self.message, self.worker.server_identity
        changes, own_lines = self.pending_header_changes, target.headers
        if target.methods and asks_for_identity_privacy(message, changes):  # phones are not trusted
            changes = self.header_changes().copy_with_headers_removed(PRIVATE_HEADERS)
            own_lines = strip_identity_headers(own_lines)
        elif target.methods and has_passport_of_anonymous_caller(message, changes):
            changes = self.header_changes().copy_with_headers_removed((b"Identity",))
        if target.removed_headers is not None:
            changes = self.header_changes() if changes is None else changes
            changes = changes.copy_with_headers_removed(target.removed_headers)
        new_lines = _request_buffer
        new_lines.reset()
        if changes is not None:
            new_lines.add(changes.added_lines())
        if own_lines:
            new_lines.add(own_lines)
        if self.adds_record_route:
            self._add_record_routes(new_lines, listener, target)
        if self.path_flow_tokens:
            self.add_path(new_lines, listener, target)
        request_uri, drop_count = target.uri, self.own_route_count
        edits: tuple[tuple[int, bytes | None], ...] = () if changes is None else changes.line_edits
        if target.path:
            new_lines.add(b"Route: " + target.path + b"\r\n")
        elif len(self.get_remaining_routes()) > 0 or self.drops_last_route_value:
            routes = self.get_remaining_routes()
            is_strict = len(routes) > 0 and not _is_loose_route(routes[0])
            if is_strict or self.drops_last_route_value:
                request_uri = _add_route_header(new_lines, routes, request_uri, is_strict)
                drop_count = len(message.values(ROUTE))
        if max_breadth and (max_breadth < _DEFAULT_MAX_BREADTH or self.is_invite or message.has(MAX_BREADTH)):
            edits = self._set_max_breadth(edits, new_lines, max_breadth)
        hops = message.max_forwards - 1 if message.max_forwards >= 0 else _DEFAULT_MAX_FORWARDS
        if self.source.flow:
            branch += b";i=" + format_connection_id(self.source)
        if not self.adds_record_route and (self.is_invite or message.body_end > message.body_start):
            branch += self._build_media_relay_via_param()
        via, top_via, lines = identity.via_prefixes[listener], self.top_via, new_lines.to_bytes()
        if target.our_name:
            via = identity.via_prefix(listener, target.our_name)
            if self._must_replace_contact(target):
                local_hostport = identity.contact_address(listener, target.our_name)
                contact = replace_host_in_contact(message.header(CONTACT) or b"", local_hostport)
                edits = (*edits, (message.first_header_index(CONTACT), contact))
        return build_forwarded_request(message, request_uri, via, top_via, hops, drop_count, lines, edits, branch)

    def _build_media_relay_via_param(self) -> bytes:
        """Return the Via parameter that marks an in-dialog request of an anchored call; otherwise empty."""
        is_anchored = self.dialog is not None and self.dialog.has_flag(FLAG_USES_MEDIA_RELAY)
        return MEDIA_RELAY_VIA_PARAM if is_anchored and self.message.to_tag and self.message.method != "ACK" else b""

    def _set_max_breadth(
        self, edits: tuple[tuple[int, bytes | None], ...], header_buffer: BytesBuilder, breadth: int
    ) -> tuple[tuple[int, bytes | None], ...]:
        """Set the Max-Breadth header of the forwarded request to `breadth` (RFC 5393 §5.3.3). An
        existing header is changed by an entry in the returned `edits`. Otherwise a line is added to
        `header_buffer`.
        """
        index = self.message.first_header_index(MAX_BREADTH)
        if index >= 0:
            return (*edits, (index, b"%d" % breadth))
        header_buffer.add(
            _DEFAULT_MAX_BREADTH_LINE if breadth == _DEFAULT_MAX_BREADTH else b"Max-Breadth: %d\r\n" % breadth
        )
        return edits

    def max_breadth(self) -> int:
        """Return the request's Max-Breadth (RFC 5393), which limits its parallel branches.
        `_DEFAULT_MAX_BREADTH` is used if the header is absent or larger.
        """
        value = self.message.header(MAX_BREADTH)
        if value is None:
            return _DEFAULT_MAX_BREADTH
        if not value.isdigit() or len(value) > 5:
            raise BadMessage("Max-Breadth is not a number")
        return min(int(value), _DEFAULT_MAX_BREADTH)

    def _add_record_routes(self, header_buffer: BytesBuilder, listener: int, target: Target) -> None:
        """Add this server's Record-Route header to the outgoing request.

        There are two entries if caller and callee reach this server at different addresses (RFC 5658). Each has its own
        line, because some user agents reverse the route set line by line. rsipstack 0.4 wrongly does so as a callee
        too, and then cannot hang up, so it gets one line. The spelling of its Contact's last parameter identifies it.
        """
        message = self.message
        cookie = self.worker.branch_and_route_signer.sign_record_route(
            message.call_id, message.from_tag, self.dialog_id
        )
        tokens = self._build_route_params(target)
        header_buffer.add(b"Record-Route: ")
        identity = self.worker.server_identity
        host_name = self.find_sender_trunk().our_name if identity.advertised_name_by_hostport else b""
        route = identity.record_route_prefix(listener, target.our_name)
        if listener != self.listener or target.our_name != host_name:
            self._add_record_route_entry(header_buffer, route, b";r2=on", tokens, cookie)
            is_rsipstack = target.uri.endswith(b";transport=TCP")
            header_buffer.add(b", " if is_rsipstack else b"\r\nRecord-Route: ")
            route = identity.record_route_prefix(self.listener, host_name)
            self._add_record_route_entry(header_buffer, route, b";r2=on", b"", cookie)
        else:
            self._add_record_route_entry(header_buffer, route, b"", tokens, cookie)
        header_buffer.add(b"\r\n")

    def add_path(self, header_buffer: BytesBuilder, listener: int, target: Target) -> None:
        """Append this server's Path header (RFC 3327) to the header lines being built. There are two
        lines if the phone and the registrar use different listeners.
        """
        header_buffer.add(b"Path: " + self.worker.server_identity.record_route_prefix(listener, target.our_name))
        header_buffer.add(self.path_flow_tokens)
        if listener != self.listener:
            header_buffer.add(b">\r\nPath: " + self.worker.server_identity.record_route_prefixes[self.listener])
        header_buffer.add(b">\r\n")

    def find_sender_trunk(self) -> Trunk:
        """Return the trunk of the request's sender; its fields are empty if none is configured.

        A name of this server in the Request-URI overrides `our_name`, because tenants can share a gateway's address.
        """
        identity, uri = self.worker.server_identity, parse_uri(self.message.request_uri)
        features = self.worker.features.hooks_for_find_trunk
        trunk = find_trunk(features, self.source, identity.listeners[self.listener].hostport) or Trunk()
        name = identity.advertised_name_by_hostport.get((uri.host, uri.port)) if uri.port else None
        return trunk._replace(our_name=name) if name else trunk

    def _must_replace_contact(self, target: Target) -> bool:
        """Return True if the caller's Contact must be rewritten to name this server.

        This concerns requests to a gateway that knows this server by a host name. The real Contact
        travels in a token in this server's Record-Route entry, so that it can be restored in
        in-dialog requests. The result is False if the request cannot rely on such a token, or if
        the policy has set its own Contact.
        """
        message = self.message
        contact = message.header(CONTACT)
        if contact is None or (
            self.pending_header_changes is not None and self.pending_header_changes.new_header_value(CONTACT)
        ):
            return False
        if not message.to_tag:
            return self.adds_record_route
        if self.follows_record:  # the gateway's requests are routed by the dialog record
            return True
        stored_contact = decrypt_header_values_from_route(
            self.worker.branch_and_route_signer, message.call_id, self.flow_tokens, CALLER_CONTACT_TOKEN_PARAM
        )
        return self.is_sent_by_caller and stored_contact == [contact_uri(contact)]

    def put_caller_contact_in_request_uri(self) -> None:
        """Put the caller's real Contact into the Request-URI of an in-dialog request from the callee.

        Some gateways are given a Contact with this server's host name in place of the caller's, and
        send their requests to that URI. The real Contact is read from a token in this server's
        Route entry.
        """
        uri = parse_uri(self.request_uri)
        if (uri.host, uri.port) in self.worker.server_identity.advertised_name_by_hostport:
            signer, call_id = self.worker.branch_and_route_signer, self.message.call_id
            for contact in decrypt_header_values_from_route(
                signer, call_id, self.flow_tokens, CALLER_CONTACT_TOKEN_PARAM
            ):
                self.request_uri = contact

    def _build_route_params(self, target: Target) -> bytes:
        """Return the Record-Route parameters that carry the real addresses of parties behind NAT.

        Besides these flow tokens, they include the original and rewritten From and To, if the
        policy changed them.
        """
        signer = self.worker.branch_and_route_signer
        call_id = self.message.call_id
        if self.cached_route_params_for_caller is None:
            self.cached_route_params_for_caller = b""
            if self.headers_before_rewrite:
                self.cached_route_params_for_caller = encrypt_header_values_for_route(
                    signer, call_id, self._original_and_new_from_to()
                )
            nat_address = caller_nat_address(self.message, self.source)
            if nat_address:
                contact = contact_uri(self.message.header(CONTACT) or b"")
                self.cached_route_params_for_caller += build_flow_token(
                    signer, CALLER_FLOW_TOKEN_PARAM, call_id, contact, nat_address
                )
        tokens = self.cached_route_params_for_caller
        if self.extra_route_params:
            tokens += self.extra_route_params
        if (
            self.dialog is not None
            and self.dialog.store.rules.replicated
            and self.dialog.has_flag(FLAG_USES_MEDIA_RELAY)
        ):
            tokens += MEDIA_RELAY_ROUTE_PARAM
        if target.received and not target.path:
            tokens += build_flow_token(signer, CALLEE_FLOW_TOKEN_PARAM, call_id, target.uri, target.received)
        if target.our_name and self._must_replace_contact(target):
            contact = contact_uri(self.message.header(CONTACT) or b"")
            tokens += encrypt_header_values_for_route(signer, call_id, [contact], CALLER_CONTACT_TOKEN_PARAM)
        return tokens

    def _original_and_new_from_to(self) -> list[bytes]:
        """Return the From and To values before and after the policy changed them, as [old From, new
        From, old To, new To]. A header that was not changed has two empty values.
        """
        values = [b"", b"", b"", b""]
        for offset, header in ((0, FROM), (2, TO)):
            if header in self.headers_before_rewrite and self.pending_header_changes is not None:
                values[offset] = b"<" + parse_name_addr(self.headers_before_rewrite[header]).uri + b">"
                name_addr = parse_name_addr(self.pending_header_changes.new_header_value(header))
                values[offset + 1] = name_addr.raw[
                    : len(name_addr.raw) - len(name_addr.params) - bool(name_addr.params)
                ]
        return values

    def rewrite_from_and_to_headers_in_dialog(self) -> None:
        """Rewrite an in-dialog request's From and To to the values that its receiver knows. This is
        needed if the policy changed those headers in the initial request.
        """
        if not contains_text(self.flow_tokens, FROM_TO_TOKEN_PARAM):
            return
        message = self.message
        name_addrs = decrypt_header_values_from_route(
            self.worker.branch_and_route_signer, message.call_id, self.flow_tokens
        )
        if len(name_addrs) != 4:
            return
        caller, new_caller, callee, new_callee = name_addrs
        if new_from := new_caller if self.is_sent_by_caller else callee:
            self._replace_address(FROM, new_from)
        if new_to := new_callee if self.is_sent_by_caller else caller:
            self._replace_address(TO, new_to)

    def _replace_address(self, header: int, address: bytes) -> None:
        """Replace all but the parameters of the received From or To."""
        params = parse_name_addr(self.message.value(self.message.first_header_index(header))).params
        self.rewrite_from_to_or_call_id(header, address + b";" + params if params else address)

    def anonymize_from(self) -> None:
        """Replace From with the anonymous URI, keeping the caller's tag."""
        self._replace_address(FROM, ANONYMOUS_FROM)

    def _add_record_route_entry(
        self, header_buffer: BytesBuilder, route_prefix: bytes, r2_param: bytes, tokens: bytes, cookie: bytes
    ) -> None:
        """Append one Record-Route entry of this server, with the dialog ID, to `header_buffer`.

        Args:
            route_prefix: The start of the entry, with this server's address.
            r2_param: The `r2` parameter that marks double Record-Routing (RFC 5658), or b"".
            tokens: Further URI parameters, such as the flow tokens with the parties' NAT addresses.
            cookie: The signature of the entry, which becomes its `k` parameter.
        """
        header_buffer.add(route_prefix)
        header_buffer.add(r2_param)
        if self.dialog_id:
            header_buffer.add(b";did=")
            header_buffer.add(self.dialog_id)
        header_buffer.add(tokens)
        header_buffer.add(b";k=")
        header_buffer.add(cookie)
        header_buffer.add(b">")


def _add_route_header(header_buffer: BytesBuilder, routes: list[bytes], request_uri: bytes, is_strict: bool) -> bytes:
    """Append a Route header with `routes` to the header lines being built. Return the Request-URI
    to send, which changes if the next hop is a strict router.
    """
    if is_strict:  # §16.6 step 6: a strict router expects its own URI as the Request-URI
        request_uri, routes = parse_name_addr(routes[0]).uri, [*routes[1:], b"<%b>" % request_uri]
    if routes:
        header_buffer.add(b"Route: " + b", ".join(routes) + b"\r\n")
    return request_uri


def _is_loose_route(route: bytes) -> bool:
    """Return True if a Route value names a loose router (RFC 3261 §19.1.1)."""
    return parse_uri(parse_name_addr(route).uri).lr
