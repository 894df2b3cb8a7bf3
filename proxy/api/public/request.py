# cython: embedsignature=True, embedsignature.format=clinic
"""`sipherd.Request`: authenticating, routing and responding to a SIP request."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterable, Mapping
from typing import Any, Literal

import cython

from proxy.api.branch_hook import BranchHook
from proxy.api.public.accounts import with_settings
from proxy.api.public.gateway_choice import has_gateway_with_capacity, select_gateways
from proxy.api.public.headers import NewHeaders, format_header_lines
from proxy.api.public.operations import (
    follow_if_redirected,
    make_authorization,
    save_and_respond,
    save_without_response,
    start_transfer,
)
from proxy.api.public.rate import Rate, find_public_rate
from proxy.api.public.records import Dialog
from proxy.api.public.reply import RelayResult, to_public_relay_result, unwrap_relay_result
from proxy.api.public.request_editor import RequestEditor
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
    parse_uri_from_policy,
    to_internal_gateway_list,
    to_internal_target,
    to_public_selected_gateway,
    to_public_target,
    validate_and_encode_next_hop,
)
from proxy.core.history import note_callee
from proxy.core.policy_acks import relay_ack
from proxy.core.policy_rejections import reply_with_cause
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.proxy_request import ProxyRequest, lookup_contacts
from proxy.core.relay_future import RelayFuture
from proxy.dialog.billing.call_accounts import add_callee
from proxy.dialog.billing.rejection_sources import REJECTED_BY_POLICY, REJECTED_NO_REGISTERED_PHONE
from proxy.dialog.validation import Validity
from proxy.features.access.sender_check import may_relay, may_save
from proxy.features.auth.address_groups import AddressGroups, AddressRow
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate
from proxy.features.auth.user_lookup import UserLookup, resolve_alias
from proxy.features.b2bua.parking import park, retrieve_parked_call, transfer_caller_when_callee_hangs_up
from proxy.features.b2bua.remote_party import InDialogRequestRecipient
from proxy.features.blf.subscribe import handle_blf_subscribe
from proxy.features.caller_id.presentation import protect_caller_id
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile, track_call
from proxy.features.gateways.failover import DEFAULT_FAILOVER_STATUSES, find_routes
from proxy.features.gateways.failover import relay_to as relay_to_gateways
from proxy.features.media.quality_reports import accept_quality_report
from proxy.features.path.edge_proxy import take_route_to_shared_contact
from proxy.features.pbx_accounts.number_lookup import lookup_number
from proxy.features.pickup.call_pickup import pick_up
from proxy.features.recording.operations import RecordingOptions, find_default_max_gap, record_to
from proxy.features.redirect.call_forwarding import start_forward
from proxy.features.redirect.parallel_forward import is_relay_running, leads_to_voicemail, make_forward_target
from proxy.features.spending.budget import Budget
from proxy.features.sql_location.on_demand import fetch_bindings_of_new_uri
from proxy.gateways.routes import Routes
from proxy.limits.causes import CAUSES
from proxy.registrar.lookup import Target as InternalTarget
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.core.default_target import find_default_target

Targets = Target | Uri | str | Iterable[Target | Uri | str]


@cython.no_gc
@cython.cclass
class Request(RequestEditor):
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

    # -- finding targets ---------------------------------------------------------------------------

    def lookup(self, uri: str | Uri | None = None, *, any_method: bool = False) -> list[Target]:
        """Return the reachable registered contacts that support this method, highest q first.

        Args:
            uri: The user's address of record; by default the Request-URI.
            any_method: Include the contacts whose Allow header lacks this method.

        Raises:
            ValueError: The URI is invalid.

        Example:
            await request.relay(request.lookup() + request.lookup("sip:reception@example.com"))
        """
        aor = None if uri is None else parse_uri_from_policy(uri).raw
        targets = lookup_contacts(self._request, aor, "") if any_method else self._request.lookup(aor)
        return [to_public_target(target) for target in targets]

    def alias_lookup(self) -> Awaitable[bool]:
        """Replace an alias in the Request-URI with its user, from the `dbaliases` table.

        Returns:
            False if the Request-URI is not an alias.

        Example:
            await request.alias_lookup()
            request.relay(request.lookup())
        """
        return MissingAwaitDetector("alias_lookup", self._replace_alias())

    async def _replace_alias(self) -> bool:
        request = self._request
        user_lookup = request.worker.features.get(UserLookup)
        resolved = None if user_lookup is None else await resolve_alias(user_lookup, request.uri)
        if resolved is None:
            return False
        request.forwarding.request_uri = resolved
        self._request._uri = None
        await fetch_bindings_of_new_uri(request)
        return True

    def lookup_number(self, uri: str | Uri | None = None, *, number_format: str = "") -> Awaitable[list[Target]]:
        """Return the contacts of the user who has a number as name or alias. The Request-URI stays as it is.

        A PBX account gets the number in place of its Contact's user part, and may present the caller's number while
        this call lasts, in order to forward it. Call `screen_caller_id` first.

        Args:
            uri: The number in a local domain; by default the Request-URI.
            number_format: How a relay to these contacts writes public numbers: "plus" (+49305552123), "digits"
                (49305552123) or "national" (0305552123). By default they stay as they are.

        Raises:
            ValueError: The URI or the format is invalid.

        Example:
            await request.relay(await request.lookup_number())
        """
        number = self._request.uri if uri is None else parse_uri_from_policy(uri)
        awaitable = lookup_number(self._request, number, number_format)
        return MappedAwaitable(MissingAwaitDetector("lookup_number", awaitable), _public_targets)

    def routes(self, number: str = "", *, group: int | None = None) -> Routes:
        """Return the gateways that the `dr_rules` table lists for a number, for `relay_to`.

        Args:
            number: The number; by default the user part of the Request-URI.
            group: The rule group; by default the caller's group in `dr_groups`.

        Returns:
            The gateways. The result is false if no rule matches.

        Raises:
            RuntimeError: No gateway set has `table = "dr_gateways"`.

        Example:
            if routes := request.routes():
                await request.relay_to(routes)
        """
        request = self._request
        uri_number = request.worker.emergency_call_matcher.dialled_number(parse_uri(request.forwarding.request_uri))
        dialled_number = ensure_str(number) or uri_number.decode("utf-8", "replace")
        caller = parse_uri(request.message.from_uri)
        return find_routes(request.worker, dialled_number, caller, group)

    def rate(self, gateway: str | Gateway) -> Rate | None:
        """Return what a gateway's carrier charges for the number in the Request-URI.

        Returns:
            The rate; None if the gateway has no rate deck, or its deck lacks or blocks the number. Emergency numbers
            and short codes have none.

        Raises:
            ValueError: There is no such gateway.

        Example:
            for gateway in request.select_gateways("carriers"):
                if rate := request.rate(gateway):
                    request.log("price", carrier=gateway.name, per_minute=rate.per_minute)
        """
        return find_public_rate(self._request, str(gateway))

    def has_free_gateway(self, gateways: str | Routes, *, resource: str = "") -> bool:
        """Return True if a gateway of a set is enabled, up and below its call limit.

        No channel is reserved, so a `relay_to` that follows can still fail with 503.

        Args:
            gateways: The name of a `[gateways.NAME]` section, or the result of `routes()`.
            resource: Count only this load_balancer resource.

        Raises:
            ValueError: There is no such `[gateways.NAME]` section. A table's set without rows gives 404 instead.

        Example:
            await request.relay_to("agents" if request.has_free_gateway("agents") else "voicemail")
        """
        return has_gateway_with_capacity(self._request, gateways, resource)

    def select_gateways(
        self,
        gateways: str | Routes,
        *,
        key: str | Uri | None = None,
        resource: str = "",
        turn: int | None = None,
        skip: Literal["unavailable", "unresponsive", "none"] = "unavailable",
    ) -> list[Gateway]:
        """Return the usable members of a set, in the order in which `relay_to` would try them.

        No channel is reserved yet. A loop that relays to each gateway loses the failover rules of `relay_to`, so
        change the request for each gateway in `on_branch` instead.

        Args:
            gateways: The name of a `[gateways.NAME]` section, or the result of `routes()`.
            key: Requests with the same key get the same first gateway while it is up.
            resource: Count only this load_balancer resource.
            turn: A round-robin counter. If given, it overrides `key` and the set's order and
                priorities. Each gateway comes first in proportion to its weight, without bursts.
            skip: Which gateways that are down or suspended to leave out: all that are
                "unavailable", only "unresponsive" ones until pings succeed, or "none". The others
                come last, such as one that has responded to calls with 503.

        Raises:
            ValueError: There is no such set, or `skip` is unknown.

        Example:
            names = [gateway.name for gateway in request.select_gateways("carriers")]
            request.log("carriers in use", names=names)
        """
        encoded_key = None if key is None else encode_text(key)
        selection = select_gateways(self._request, gateways, encoded_key, resource, turn, skip)
        return [to_public_selected_gateway(routes) for routes in selection]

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

    # -- dialogs ----------------------------------------------------------------------------------

    @property
    def in_dialog(self) -> bool:
        """True for an in-dialog request. Such requests go to `on_in_dialog` handlers, so this is
        always False in an `on_request` handler.
        """
        return self._request.in_dialog

    @property
    def came_by_our_route(self) -> bool:
        """True if the request has the signed Route entry that this server added with Record-Route,
        which proves that it belongs to a dialog set up through this server.
        """
        return self._request.has_own_route

    @property
    def from_caller(self) -> bool:
        """False if this is an in-dialog request that the callee has sent; else True."""
        return self._request.forwarding.is_sent_by_caller

    @property
    def dialog(self) -> Dialog | None:
        """The tracked dialog that this request belongs to or has created; None if there is none."""
        dialog = self._request._dialog()
        return None if dialog is None else Dialog(dialog, self._request)

    def create_dialog(self, flags: str = "", *, timeout: int = 0, tag: str = "") -> bool:
        """Start tracking the call now and set its options. Call this before `relay`.

        Args:
            flags: OpenSIPS' dialog flags: B, P, p, R, r and E. docs/dialogs.md explains each.
            timeout: The maximum call duration in seconds; by default `[dialog] default_timeout`.
            tag: The sharing tag; by default `[dialog] sharing_tag`.

        Returns:
            False if the dialog table is full.

        Raises:
            ValueError: The request is not an initial INVITE, or a flag or the tag is unknown.
            RuntimeError: `[dialog]` is not enabled.

        Example:
            request.create_dialog("B", timeout=3600)
        """
        return track_call(self._request, flags, timeout, tag)

    def join_profile(self, name: str, value: str = "", *, limit: int | None = None) -> bool:
        """Count the call in a dialog profile until it ends. The check and the count are atomic.

        Args:
            name: A profile that `[dialog]` declares.
            value: The value to count under, such as an account.
            limit: The maximum number of concurrent calls. Emergency calls ignore it.

        Returns:
            False if the limit is reached or the dialog table is full.

        Raises:
            RuntimeError: `[dialog]` is not enabled.

        Example:
            if not request.join_profile("caller", user.aor, limit=2):
                request.reply(486, "Too many calls")
        """
        return add_to_profile(self._request, name, value, limit)

    def leave_profile(self, name: str, value: str = "") -> bool:
        """Stop counting the call in a dialog profile; return False if it was not counted there.

        Example:
            request.leave_profile("trunk", "north")
        """
        return remove_from_profile(self._request, name, value)

    def validate_dialog(self) -> Validity:
        """Check the CSeq, Request-URI and Route of an in-dialog request against its dialog.

        Returns:
            `VALID`, `BAD_CSEQ`, `BAD_TARGET`, `BAD_ROUTES` or `NO_DIALOG`.

        Example:
            if request.validate_dialog() == sipherd.Validity.BAD_CSEQ:
                request.reply(403, "Out of order")
        """
        calls = self._request.worker.features.get(CallTracker)
        return Validity.NO_DIALOG if calls is None else calls.validate_in_dialog_request(self._request.forwarding)

    def fix_route(self) -> bool:
        """Restore the Request-URI and Route of an in-dialog request from its tracked dialog.

        Returns:
            False if the dialog is not tracked.

        Example:
            @sipherd.on_in_dialog("BYE")
            async def hang_up(request: sipherd.Request) -> None:
                request.fix_route()
        """
        return _restore_route(self._request)

    def peer_supports(self, method: str) -> bool:
        """Return True if the party that will receive this in-dialog request supports the SIP method `method`.

        In a tracked dialog, the result is True only for a registered phone whose Allow header lists
        the method. Without dialog tracking it is always True, because the server could not handle
        the request itself. For a REFER, it is False whenever the server would perform the transfer
        by default.

        Example:
            @sipherd.on_in_dialog("REFER")
            async def refer(request: sipherd.Request) -> None:
                if not request.peer_supports("REFER"):
                    await request.transfer(music="hold")
        """
        return recipient_supports(self._request, method)

    # -- PBX features -----------------------------------------------------------------------------

    def transfer(
        self,
        *,
        cancel_on_hang_up: bool = False,
        notify: Literal["progress", "result", "never"] = "progress",
        music: str = "",
        renegotiate: bool = False,
        headers: Collection[str] = (),
    ) -> Awaitable[None]:
        """Perform the call transfer that an in-dialog REFER requests, with options that override the server's defaults.

        The call to the transfer target enters the INVITE handler, and is billed to the transferor.

        Args:
            cancel_on_hang_up: Cancel that call if the transferor hangs up before it is answered.
            notify: The transferor gets a NOTIFY for all "progress", only for the "result", or
                "never" and a BYE at once.
            music: The URI of a music-on-hold server for the transferee, or "hold".
            renegotiate: Ask the transferee for a new SDP offer.
            headers: The headers in the Refer-To URI to put into the new INVITE, besides User-to-User, such as
                `["X-Ticket", "X-Agent-*"]`. Identity and routing headers are never passed on.

        Raises:
            ValueError: The request is not an in-dialog REFER, or an option is invalid.
            RuntimeError: `[dialog]` is not enabled.

        Example:
            @sipherd.on_in_dialog("REFER")
            async def refer(request: sipherd.Request) -> None:
                await request.transfer(music="sip:moh@192.0.2.20")
        """
        awaitable = transfer_call(self._request, cancel_on_hang_up, notify, music, renegotiate, headers)
        return MissingAwaitDetector("transfer", awaitable)

    def record_to(
        self,
        recorders: str,
        *,
        profile: str = "",
        headers: Mapping[str, str] | None = None,
        network: str = "",
        caller: str | Uri = "",
        callee: str | Uri = "",
        required: bool = False,
        max_gap: float | None = None,
    ) -> bool:
        """Have a SIPREC recorder record this call, which also needs `anchor_media()`.

        For an initial INVITE, the recording starts at the answer. For an in-dialog request, it starts now. A call has
        one recording: a second `record_to()` replaces the first for an initial INVITE, and changes nothing later.

        Args:
            recorders: The name of a `[gateways.NAME]` section. One of its members records at a time.
            profile: "srtp" always encrypts the audio to the recorder, and "rtp" never. By default it is
                encrypted if a party's is.
            headers: Further headers for the INVITE to the recorder.
            network: The name of the relay's interface from which the recorder gets the audio.
            caller: The caller in the metadata, as a URI or as "Name <URI>". It overrides the caller's Privacy.
            callee: The callee in the metadata, in the same form.
            required: Reject a new call with 503 if no recorder or relay is available, unless it is an emergency call.
                Call `anchor_media()` first.
            max_gap: End the call, unless it is an emergency call, once it has been unrecorded for this many seconds
                in a row: 2 to 3,600, or 0 for never. The default is 0, or with `required` the set's `silence` plus 6,
                but at least 10.

        Returns:
            False if the call has been rejected, is not tracked, or no media relay is configured. For an in-dialog
            request, also if the call is not anchored or has other recorders. With `required`, an emergency call
            always gives True.

        Raises:
            ValueError: There is no such gateway set, or another argument is invalid.

        Example:
            request.anchor_media()
            request.record_to("recorders", headers={"X-Customer": "acme"})
        """
        if max_gap is None:
            max_gap = find_default_max_gap(self._request.worker, recorders) if required else 0
        options = RecordingOptions(recorders, profile, network, str(caller), str(callee), max_gap)
        return record_to(self._request, options, headers or {}, required)

    def park(self, slot: str, *, timeout: int = 120, recall_to: str | Uri | None = None, music: str = "") -> bool:
        """Answer this INVITE and park the caller. This needs `[dialog]`.

        Args:
            slot: The name of the parking slot.
            timeout: Seconds until the call is recalled.
            recall_to: The URI to recall; by default the user who parked the call.
            music: The URI of a music-on-hold server; by default `[media] music` is played.

        Returns:
            False if the slot is occupied.

        Example:
            if request.is_transfer:
                request.park("701")
        """
        return park(
            _unless_parallel(self._request), as_bytes(slot), timeout, encode_text(recall_to or ""), as_bytes(music)
        )

    def unpark(self, slot: str, *, other_domains: bool = False) -> Awaitable[bool]:
        """Connect this INVITE to the call that is parked in a slot.

        Args:
            slot: The name of the parking slot.
            other_domains: Also allow callers who are not users of the same domain.

        Returns:
            False if the slot is empty; no response has then been sent.

        Example:
            if not await request.unpark("701"):
                request.reply(404)
        """
        awaitable = retrieve_parked_call(_unless_parallel(self._request), encode_text(slot), other_domains)
        return MissingAwaitDetector("unpark", awaitable)

    def pick_up(self, user: str, *, other_domains: bool = False) -> Awaitable[bool]:
        """Connect this INVITE to a call that is ringing at another user (call pickup).

        Args:
            user: The user whose phone is ringing.
            other_domains: Also allow callers who are not users of the same domain.

        Returns:
            False if no call is ringing there; no response has then been sent.

        Example:
            if not await request.pick_up(request.uri.user.removeprefix("**")):
                request.reply(404)
        """
        return MissingAwaitDetector("pick_up", pick_up(_unless_parallel(self._request), as_bytes(user), other_domains))

    def redirect_on_hang_up(self, uri: str | Uri) -> None:
        """Connect the caller to `uri` when the callee hangs up. Call this before `relay`.

        The new call enters the INVITE handler. This needs `[dialog]`.

        Example:
            request.redirect_on_hang_up("sip:sales@example.com")
            request.relay("sip:announcement@192.0.2.20")
        """
        transfer_caller_when_callee_hangs_up(self._request, encode_text(uri))

    def accept_subscription(self, *, other_domains: bool = False) -> Awaitable[bool]:
        """Handle a BLF or presence SUBSCRIBE for a local user, including its authentication.

        Args:
            other_domains: Also allow subscribers who are not users of the same domain.

        Returns:
            True if a response was sent. False for any other request, and without `[dialog]`.

        Example:
            if not await request.accept_subscription():
                request.reply(489)
        """
        return MissingAwaitDetector("accept_subscription", handle_blf_subscribe(self._request, other_domains))

    def accept_quality_report(self) -> bool:
        """Store a phone's voice quality report (PUBLISH, RFC 6035) with its call, and reply 200.

        Returns:
            False for any other request; no response has then been sent.

        Example:
            if not request.accept_quality_report():
                request.reply(489)
        """
        return accept_quality_report(self._request)

    def __repr__(self) -> str:
        return f"<Request {self.method} {decode_text(self._request.forwarding.request_uri)}>"


def to_public_request(request: ProxyRequest) -> Request:
    """Wrap an internal request in the `sipherd.Request` object that policy handlers receive."""
    view = Request.__new__(Request)
    view._runner = view._request = request
    return view


async def transfer_call(
    refer: ProxyRequest,
    cancel_on_hang_up: bool = False,
    notify: str = "progress",
    music: str = "",
    renegotiate: bool = False,
    headers: Collection[str] = (),
) -> None:
    """Perform the call transfer that a REFER requests.

    The INVITE to the transfer target is routed by the policy. `Request.transfer` describes the options.
    """
    call = await start_transfer(refer, cancel_on_hang_up, notify, as_bytes(music), renegotiate, headers)
    if call is not None:
        assert call.policy is not None
        await call.policy(call)


def recipient_supports(request: ProxyRequest, method: str) -> bool:
    """Return True if the recipient of an in-dialog request supports `method`."""
    return InDialogRequestRecipient(request.worker, request._dialog(), request.forwarding).supports(method)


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


def _public_targets(targets: list[InternalTarget]) -> list[Target]:
    return [to_public_target(target) for target in targets]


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


def _unless_parallel(request: ProxyRequest) -> ProxyRequest:
    """Return a request that this server is about to answer itself. Raise RuntimeError for a parallel forward."""
    if request.parallel_forward is not None:
        raise RuntimeError("a forward_target() cannot be parked, retrieve a parked call or pick one up")
    return request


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


def _restore_route(request: ProxyRequest) -> bool:
    calls = request.worker.features.get(CallTracker)
    request._uri = None
    return calls is not None and calls.restore_route_from_dialog(request.forwarding)
