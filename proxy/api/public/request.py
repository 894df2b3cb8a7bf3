# cython: embedsignature=True, embedsignature.format=clinic
"""`sipherd.Request`: authenticating, routing and responding to a SIP request."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterable
from typing import Any

import cython

from proxy.api.branch_hook import BranchHook
from proxy.api.public.accounts import with_settings
from proxy.api.public.headers import NewHeaders, format_header_lines
from proxy.api.public.operations import (
    follow_if_redirected,
    make_authorization,
    save_and_respond,
    save_without_response,
)
from proxy.api.public.reply import RelayResult, to_public_relay_result, unwrap_relay_result
from proxy.api.public.request_pbx import RequestPbx
from proxy.api.public.server import MappedAwaitable
from proxy.api.public.trusted_peers import find_trusted_peer
from proxy.api.public.values import (
    Gateway,
    Target,
    Uri,
    User,
    copy_target,
    decode_text,
    encode_text,
    to_internal_gateway_list,
    to_internal_target,
    to_public_target,
    validate_and_encode_next_hop,
)
from proxy.core.history import note_callee
from proxy.core.policy_acks import relay_ack
from proxy.core.policy_rejections import reply_with_cause
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.proxy_request import ProxyRequest
from proxy.core.relay_future import RelayFuture
from proxy.dialog.billing.call_accounts import add_callee
from proxy.dialog.billing.rejection_sources import REJECTED_BY_POLICY, REJECTED_NO_REGISTERED_PHONE
from proxy.features.access.sender_check import may_relay, may_save
from proxy.features.auth.address_groups import AddressGroups, AddressRow
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate
from proxy.features.caller_id.presentation import protect_caller_id
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.gateways.failover import DEFAULT_FAILOVER_STATUSES
from proxy.features.gateways.failover import relay_to as relay_to_gateways
from proxy.features.path.edge_proxy import take_route_to_shared_contact
from proxy.features.redirect.call_forwarding import start_forward
from proxy.features.redirect.parallel_forward import is_relay_running, leads_to_voicemail, make_forward_target
from proxy.features.spending.budget import Budget
from proxy.gateways.routes import Routes
from proxy.limits.causes import CAUSES
from proxy.registrar.lookup import Target as InternalTarget
from proxy.sip.grammar import as_bytes, ensure_str

if not cython.compiled:
    from proxy.core.default_target import find_default_target

Targets = Target | Uri | str | Iterable[Target | Uri | str]


@cython.no_gc
@cython.cclass
class Request(RequestPbx):
    """A SIP request, as passed to a handler.

    The handler must `reply`, `save`, `relay` or `drop`. After an awaited relay has failed, it may
    relay again or reply; if it just returns, the caller gets the best failure response.

    Example:
        @sipherd.on_request("INVITE")
        async def call(request: sipherd.Request) -> None:
            if await request.authorize():
                await request.relay(request.lookup(), timeout=25)
    """

    __slots__ = ()

    # -- authentication ----------------------------------------------------------------------------

    def authorize(
        self,
        realm: str | None = None,
        *,
        www: bool | None = None,
        check_user: bool = True,
        password: str | None = None,
        algorithms: Iterable[str] | None = None,
    ) -> Awaitable[User | None]:
        """Authenticate the sender by digest (RFC 3261 §22), or by a user's source address.

        Args:
            realm: The realm; by default the configured one or the user's domain.
            www: True challenges with 401, False with 407. By default only REGISTER gets 401.
            check_user: Require the To of a REGISTER, or the From of any other request, to be the
                authenticated user's own address.
            password: Verify against this password, or "0x" followed by an HA1, instead of the
                `subscriber` table. Pass "" for an unknown user, which always fails.
            algorithms: The digest algorithms to offer, in this order, such as `["MD5"]`. No others are accepted.
                Each must be in `[auth] algorithms`.

        Returns:
            The user; for a forwarded or transferred call, the user in `transferred_by`. None if the
            server has responded with 401, 407, 403 or 503; the handler must then return. Always
            None for an ACK.

        Raises:
            RuntimeError: `[auth]` is not enabled.
            ValueError: One of `algorithms` is not configured.

        Example:
            user = await request.authorize()
            if user is None:
                return
        """
        encoded_realm = None if realm is None else encode_text(realm)
        if password is not None or algorithms is not None or _is_ack(self._request):
            encoded_password = None if password is None else encode_text(password)
            awaitable = authenticate(self._request, encoded_realm, www, check_user, encoded_password, algorithms)
            return MissingAwaitDetector("authorize", with_settings(self._request, awaitable))
        return make_authorization(self._request, encoded_realm, www, check_user)

    def challenge(
        self, realm: str | None = None, *, www: bool | None = None, algorithms: Iterable[str] | None = None
    ) -> None:
        """Send a digest challenge, whatever credentials the request has.

        Args:
            realm: The realm; by default the configured one or the user's domain.
            www: True sends 401, False 407. By default only REGISTER gets 401.
            algorithms: The digest algorithms to offer, in this order. Each must be in `[auth] algorithms`.

        Raises:
            RuntimeError: `[auth]` is not enabled.
            ValueError: One of `algorithms` is not configured.

        Example:
            request.challenge()
        """
        request = self._request
        auth = request.worker.features.get(Authentication)
        if auth is None:
            raise RuntimeError("challenge() needs [auth] enabled = true")
        if algorithms is not None:
            auth = auth.restrict_to(algorithms)
        as_registrar = request.method == "REGISTER" if www is None else www
        realm_bytes = as_bytes(realm) if realm else auth.realm_for_request(request)
        auth.challenge(request, as_registrar, realm_bytes, False)

    def check_source_address(self, group: int, pattern: str = "") -> AddressRow | None:
        """Look up the source address, port and transport in the `address` table.

        Args:
            group: The group to search; 0 searches all.
            pattern: Text that the row's `pattern` column must match.

        Returns:
            The matching row, or None.

        Example:
            if trunk := request.check_source_address(1):
                request.headers["X-Trunk"] = trunk.context_info
        """
        return _find_address_row(self._request, group, pattern)

    def check_trusted(self) -> Awaitable[AddressRow | None]:
        """Look up the sender in Kamailio's `trusted` table, with one SQL query.

        Returns:
            The first row that matches the source address, the transport, From and the received
            Request-URI, with its `tag` as `context_info`. None if there is none, or if the query
            fails, which is logged.

        Example:
            if await request.check_trusted() or await request.authorize():
                await request.relay_to("carriers")
        """
        return MissingAwaitDetector("check_trusted", find_trusted_peer(self, self._request.source))

    # -- responding and forwarding ----------------------------------------------------------------

    @property
    def cancelled(self) -> bool:
        """True if the caller has cancelled this INVITE."""
        return self._request.cancelled

    def reply(
        self,
        status: int,
        reason: str = "",
        headers: NewHeaders | None = None,
        body: bytes | str = b"",
        *,
        cause: str = "",
    ) -> None:
        """Send a response. Nothing is sent if the request already has a final one.

        Args:
            status: The status code.
            reason: The reason phrase; by default the standard one.
            headers: Further headers, as a dict or as (name, value) pairs.
            body: The body, which needs a Content-Type header.
            cause: Why the request is rejected, such as "barred_number", for the history, the status page and the CDR.
                docs/trouble.md lists the causes.

        Raises:
            ValueError: The status is out of range, some text has a control character, or the cause is unknown.

        Example:
            request.reply(503, "Trunk Full", headers={"Retry-After": "5"})
        """
        lines = format_header_lines(headers)
        if not cause:
            self._request.reply(status, reason, lines, body)
        elif cause.encode() in CAUSES:
            reply_with_cause(self._request, status, reason, lines, body, REJECTED_BY_POLICY, cause.encode())
        else:
            raise ValueError(f"{cause} is not a known cause")

    def save(self, *, respond: bool = True, authenticate: bool = True) -> bool:
        """Store the bindings of a REGISTER and send the response (RFC 3261 §10.3).

        Args:
            respond: If False, the handler must respond or relay the REGISTER itself. Nothing then
                waits until a database has the bindings.
            authenticate: With `[auth]`, authenticate the sender unless `authorize` has done so. The handler is then
                stopped, and runs again once the credentials are verified. False lets any sender register as any user.

        Returns:
            False if the REGISTER was rejected. True also if the response waits for a database.

        Raises:
            RuntimeError: `respond` is False in the storage mode "sql-only".

        Example:
            request.save()
        """
        if _is_ack(self._request) or (authenticate and not may_save(self._request)):
            return False
        if not respond:
            return save_without_response(self._request)
        save_and_respond(self._request)
        return self._request.final_status < 300

    def drop(self) -> None:
        """Discard the request without a response. It has no effect after a final response.

        Example:
            if "friendly-scanner" in request.headers.get("User-Agent", ""):
                request.drop()
        """
        self._request.drop()

    def relay(
        self,
        targets: Targets | None = None,
        *,
        timeout: float | None = None,
        response_timeout: float | None = None,
        continue_on_6xx: bool = False,
        next_hop: str | Uri | None = None,
        socket: str | None = None,
        authenticate: bool = True,
    ) -> RelayResult:
        """Forward the request statefully (RFC 3261 §16). Await the result to act on a failure.

        If an earlier relay is still running, the targets are added to it. Each relay keeps its own
        `timeout`; one without a timeout ends with the last that has one. An ACK is forwarded
        statelessly to all targets, and its result is complete at once.

        Args:
            targets: A target or URI, or up to 60 of them. Those with equal q are forked in
                parallel, and lower q follow serially. None follows the Route or the Request-URI.
            timeout: Seconds to wait for a final response, before cancelling with the result 408.
            response_timeout: Seconds to wait for any response, before trying the next address.
            continue_on_6xx: Let the other branches continue after a 6xx response.
            next_hop: The SIP URI of a server to which all branches are sent.
            socket: The listener to send from, as "host:port".
            authenticate: With `[auth]`, authenticate the sender as `save` does, unless it is a gateway or a trusted
                address. A caller from another domain needs no credentials for registered phones, or for a fixed URI
                without a number, such as "sip:voicemail@192.0.2.20", except for a NOTIFY. False relays for anyone.

        Returns:
            The result. With an empty list of targets it is 480 at once, which the caller gets
            unless an earlier relay has failed or the handler does something else. It is 403 if the sender would have
            to authenticate after an earlier relay.

        Raises:
            ValueError: A URI is invalid, or the socket is not a listener.

        Example:
            result = await request.relay(request.lookup(), timeout=20)
            if result.status in (408, 480, 486):
                request.relay("sip:voicemail@192.0.2.20")
        """
        request = self._request
        core_targets = _find_implied_targets(request) if targets is None else _unwrap_targets(targets)
        if authenticate and not may_relay(request, core_targets, None):
            return _make_denied_result(request)
        if next_hop is not None or socket is not None:
            core_targets = _set_next_hop_and_socket(request, core_targets, next_hop, socket)
        elif core_targets is None and not request.in_dialog and BranchHook in request.worker.features:
            core_targets = _set_next_hop_and_socket(request, None, None, None)
        if request.parallel_forward is not None and leads_to_voicemail(request, core_targets):
            core_targets = []
        is_empty = core_targets is not None and len(core_targets) == 0
        if is_empty and (request.fork is None or not request.fork.open_branch_count):
            return to_public_relay_result(request, _result_for_empty_targets(request))
        _write_identities(request, core_targets, None)
        outcome = request.relay(core_targets, timeout, response_timeout, continue_on_6xx)
        if _is_ack(request):
            relay_ack(request, core_targets, outcome)
        return to_public_relay_result(request, outcome)

    def relay_to(
        self,
        gateways: str | Routes | Gateway,
        *,
        key: str | Uri | None = None,
        max_attempts: int = 0,
        failover_on: Collection[int] | None = None,
        timeout: float | None = None,
        response_timeout: float | None = None,
        resource: str = "",
        authenticate: bool = True,
        budget: Budget | None = None,
    ) -> Awaitable[RelayResult]:
        """Forward the request to a gateway set, failing over until one gateway accepts it.

        Args:
            gateways: The name of a `[gateways.NAME]` section, whose members are ordered by their rate decks if they
                have any; the result of `routes()`; or one gateway from `select_gateways`.
            key: Requests with the same key go to the same gateway while it is up.
            max_attempts: The maximum number of gateways to try; 0 tries all.
            failover_on: The statuses that cause failover, unless the call has rung; by default 408, 500 and 502 to 504.
            timeout: Seconds to wait for each gateway's final response.
            response_timeout: Seconds to wait for each gateway's first response.
            resource: Count the call against this load_balancer resource only.
            authenticate: With `[auth]`, authenticate the sender as `save` does, unless it is a gateway or a trusted
                address, and reject a carrier's call to a carrier. False relays for any sender, as a public voicemail
                number or a transit service must.
            budget: The caps of a call, except of an emergency call. If they allow no gateway's price, it gets 403.

        Returns:
            The result. Its `gateway` is None if all attempts failed. Unless the handler does
            something else, the caller then gets the best failure, or 503 if no gateway was free. The status is 403
            if the sender would have to authenticate after an earlier relay, or is a carrier that would reach a carrier.

        Raises:
            ValueError: There is no such `[gateways.NAME]`. A set that a table lacks counts as empty.
            RuntimeError: There is a `budget`, but no `[tables.spent]`.

        Example:
            if (result := await request.relay_to("carriers")).gateway is None:
                request.log("no carrier", status=result.status)
        """
        destination = _unwrap_gateways(gateways)
        if authenticate and not may_relay(self._request, None, destination):
            return _make_denied_result(self._request)
        if self._request.parallel_forward is not None and leads_to_voicemail(self._request, destination):
            return to_public_relay_result(self._request, _result_for_empty_targets(self._request))
        _write_identities(self._request, None, destination)
        return relay_to_gateways(
            self._request,
            destination,
            None if key is None else encode_text(key),
            max_attempts,
            DEFAULT_FAILOVER_STATUSES if failover_on is None else failover_on,
            timeout,
            response_timeout,
            ensure_str(resource),
            _public_result,
            budget,
        )

    def discard_failures(self) -> None:
        """Ignore the failure responses received so far when the best final response is selected for the caller.

        The caller then gets the failure of the next relay, as in Kamailio and OpenSIPS. Without a
        further relay, this has no effect.

        Example:
            if not (await request.relay(request.lookup())).ok:
                request.discard_failures()
                await request.relay_to("voicemail")
        """
        fork = self._request.fork
        if fork is not None and not fork.open_branch_count:
            fork.first_branch_index_for_best_response = len(fork.branches)

    def set_callee(self, user: User) -> None:
        """Name the user whom a call is for, so that it is in that user's history and CDRs whatever becomes of it.

        A relay to a user's contacts does this too. Call it if the call may be rejected or sent elsewhere instead, such
        as to voicemail. It starts dialog tracking, if that is enabled, and has no effect on other requests.

        Args:
            user: The callee, from `find_user`.

        Example:
            if callee := await request.find_user(request.uri.user):
                request.set_callee(callee)
                await request.relay_to("voicemail")
        """
        if not isinstance(user, User):
            raise TypeError("`user` must be a user from find_user()")
        request = self._request
        if not request.forwarding.is_invite or request.in_dialog:
            return
        if request.forwarding.dialog is None and request.worker.dialog_tracker is not None:
            track_call(request)
        dialog = request.forwarding.dialog
        if dialog is None:
            note_callee(request, encode_text(user.aor))
        else:
            dialog.update_or_retry(add_callee, encode_text(user.aor))

    def forward(
        self, number: str, *, by: User, reason: str = "unconditional", max_forwards: int = 5
    ) -> Awaitable[RelayResult]:
        """Forward a call to another number on behalf of a user, who pays for it.

        The request gets a Diversion header and enters its handler again, as a call that this user places. There,
        `authorize` and `transferred_by` return the user, so that the user's barring and limits apply. If the
        forwarded call fails, the request gets its Request-URI, headers, payer, maximum duration and profiles back.
        If a relay is still running, the forward is added to it as a `forward_target`, and the result is that of both.

        Args:
            number: The number or user name, as `by` would dial it.
            by: The forwarding user, from `find_user` or `authorize`.
            reason: The reason for Diversion and the CDR (RFC 5806), such as "user-busy", "no-answer" or "unavailable".
            max_forwards: The maximum number of forwards in a row, including those in other networks.

        Returns:
            The result at the new destination. A refusal is a result too: the status with which the handler has
            rejected the call, 403 for a suspended user or an emergency number, and 480 for a loop or too many
            forwards. The caller never gets a refusal, but 480 or the best failure of the relays so far.

        Raises:
            ValueError: The request is not an initial INVITE, the number is empty, or the reason is invalid.

        Example:
            callee = await request.find_user(request.uri.user)
            if callee and not (await request.forward("+4915112345678", by=callee)).ok:
                await request.relay_to("voicemail")
        """
        user = _encode_forwarding_user(by)
        if is_relay_running(self._request):
            return self.relay(self.forward_target(number, by=by, reason=reason, max_forwards=max_forwards))
        # The user pays, but the caller must not pose as another user. An earlier relay has already decided that.
        if self._request.fork is None and not may_relay(self._request, [], None):
            return _make_denied_result(self._request)
        awaitable = start_forward(self._request, encode_text(number), user, encode_text(reason), max_forwards)
        return MappedAwaitable(MissingAwaitDetector("forward", awaitable), self._to_public_relay_result)

    def forward_target(self, number: str, *, by: User, reason: str = "follow-me", max_forwards: int = 5) -> Target:
        """Return a target for `relay` that forwards the call while the other targets ring, for example to a mobile.

        It works like `forward`, but on a copy of the request. The user pays only if this target answers. Its headers,
        variables, profiles and maximum duration do not apply to the other targets. Of its attributes, only `q` is used.

        Args:
            number: The number or user name, as `by` would dial it.
            by: The forwarding user, from `find_user` or `authorize`.
            reason: The reason for Diversion and the CDR (RFC 5806).
            max_forwards: The maximum number of forwards in a row, including those in other networks.

        Returns:
            The target. If it fails or is refused, the others keep ringing, and the relay's result is theirs.

        Raises:
            ValueError: The request is not an initial INVITE, the number is empty, or the reason is invalid.

        Example:
            callee = await request.find_user(request.uri.user)
            mobile = request.forward_target("+4915112345678", by=callee)
            result = await request.relay([*request.lookup(), mobile], timeout=25)
        """
        arguments = encode_text(number), _encode_forwarding_user(by), encode_text(reason), max_forwards
        return to_public_target(make_forward_target(self._request, *arguments))

    def follow_redirect(self, result: RelayResult, *, max_redirects: int = 5) -> Awaitable[RelayResult]:
        """Follow a registered phone's 3xx response (call forwarding).

        This is a `forward` to the Contact of the response, by the user of that phone.

        Args:
            result: The result of an awaited `relay`.
            max_redirects: The maximum number of redirects per call, and of forwards in a row.

        Returns:
            The result at the new destination, or the original result if it was not a 3xx.

        Example:
            result = await request.follow_redirect(await request.relay(request.lookup()))
        """
        awaitable = follow_if_redirected(self._request, unwrap_relay_result(result), max_redirects)
        return MappedAwaitable(MissingAwaitDetector("follow_redirect", awaitable), self._to_public_relay_result)

    def __repr__(self) -> str:
        return f"<Request {self.method} {decode_text(self._request.forwarding.request_uri)}>"


def to_public_request(request: ProxyRequest) -> Request:
    """Wrap an internal request in the `sipherd.Request` object that policy handlers receive."""
    view = Request.__new__(Request)
    view._runner = view._request = request
    return view


def _write_identities(request: ProxyRequest, targets: list[InternalTarget] | None, gateways: Any) -> None:
    """Give a request the caller ID and the number format that a relay's destination must get."""
    protect_caller_id(request, targets, gateways)
    if request.forwarding.number_formats is not None:
        request.forwarding.number_formats.apply(request.forwarding, targets)


def _is_ack(request: ProxyRequest) -> bool:
    """Return True for an ACK. It always has a final status, which is cheaper to test."""
    return request.final_status != 0 and request.method == "ACK"


def _public_result(request: ProxyRequest, result: Any) -> RelayResult:
    """Convert the internal result of a relay to a `sipherd.RelayResult`. This wrapper exists
    because `to_public_relay_result` is a C function when compiled, and so cannot be a callback.
    """
    return to_public_relay_result(request, result)


def _unwrap_gateways(gateways: Any) -> Any:
    """Convert the `gateways` argument of `relay_to` to its internal form: the name of a gateway
    set, or a list of gateways (`Routes`).
    """
    if isinstance(gateways, Gateway):
        return to_internal_gateway_list(gateways)
    return ensure_str(gateways) if isinstance(gateways, bytes) else gateways


def _encode_forwarding_user(user: object) -> bytes:
    if not isinstance(user, User):
        raise TypeError("`by` must be a user from find_user() or authorize()")
    return encode_text(user.aor)


def _find_implied_targets(request: ProxyRequest) -> Any:
    """Return the devices behind a Contact that the edge has registered for a user; None to follow the Route."""
    return request.lookup() if not request.in_dialog and take_route_to_shared_contact(request.forwarding) else None


def _unwrap_targets(targets: Any) -> list[InternalTarget]:
    """Return copies of the targets, because the policy may reuse or change its own while the relay changes these."""
    if not isinstance(targets, list):
        targets = [targets] if isinstance(targets, (Target, Uri, str, bytes)) else list(targets)
    unwrapped = targets
    return [copy_target(to_internal_target(item)) for item in unwrapped]


def _set_next_hop_and_socket(
    request: ProxyRequest, targets: list[InternalTarget] | None, next_hop: str | Uri | None, socket: str | None
) -> list[InternalTarget]:
    """Set the next hop and the sending socket on each target, and return the targets. If `targets`
    is None, the target comes from the request's Route or Request-URI.
    """
    if targets is None:
        # As in `forward`, the toll-fraud check of a REFER must precede the choice of the target.
        for feature in request.worker.features.hooks_for_before_relay:
            feature.before_relay(request, None)
        request._dialog()
        targets = [find_default_target(request.forwarding, request.has_own_route)]
    flows = [*targets]
    for target in flows:
        if target.fallback_outbound_flow is not None:
            flows.append(target.fallback_outbound_flow)
        if next_hop is not None:
            target.next_hop = validate_and_encode_next_hop(next_hop)
        if socket is not None:
            target.socket = encode_text(socket)
            if target.socket not in request.worker.server_identity.listener_by_socket:
                raise ValueError(f"socket {socket!r} is not one of the listeners")
    return targets


def _result_for_empty_targets(request: ProxyRequest) -> RelayFuture:
    """Return a failed result (480) for a `relay` with an empty list of targets. The caller gets the
    480 only if the handler does not reply or relay again.
    """
    request.enforce_async_operation_limit()
    request.fallback_response_status = 480
    request.rejected_by = REJECTED_NO_REGISTERED_PHONE
    outcome = RelayFuture()
    outcome.end(487 if request.cancelled else 480)
    return outcome


def _make_denied_result(request: ProxyRequest) -> RelayResult:
    """Return the result of a relay for a sender that may not make it, and is not challenged."""
    request.enforce_async_operation_limit()
    outcome = RelayFuture()
    outcome.end(request.final_status or 403)
    return to_public_relay_result(request, outcome)


def _find_address_row(request: ProxyRequest, group: int, pattern: str) -> AddressRow | None:
    if request.forwarded_by is not None:
        return None
    groups: AddressGroups = request.worker.features[AddressGroups]
    return groups.find_source_entry(group, request.source, ensure_str(pattern))
