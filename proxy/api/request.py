"""The `Request` API: everything that a routing policy can read from and do with a request.

Operations that need no message are in `Server`; a request's state and its handling by the core are
in `ServerRequest`.

A policy is `async def on_request(request)`. It responds (`reply`, `save`), forwards the request
(`relay`) or drops it. Awaiting `relay` returns the outcome. After a failure the policy may relay
again or reply itself; otherwise the best response is forwarded upstream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from typing import Any

import cython

from proxy.api.server import Server
from proxy.constants import TRANSPORT_NAMES
from proxy.core.async_operations import AsyncOperation
from proxy.core.header_changes import change_body, validate_header_value
from proxy.core.policy_usage import RECORDED_MISSING_AWAITS, MissingAwaitDetector, wrap_to_encode_str_arguments
from proxy.core.privacy import IDENTITY_HEADERS, is_anonymous_uri
from proxy.core.proxy_request import ProxyRequest, create_invite_on_behalf_of_user
from proxy.core.relay_future import RelayFuture
from proxy.core.runner import StrOrBytes
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_USES_MEDIA_RELAY
from proxy.dialog.rejection_sources import REJECTED_BAD_REQUEST, REJECTED_BY_RATE_LIMIT
from proxy.dialog.topology_hiding import (
    FLAG_B2BUA,
    FLAG_KEEP_CONTACT_USER,
    FLAG_PARAMS_IN_CONTACT_USER,
    TopologyHidingState,
)
from proxy.dialog.validation import Validity
from proxy.errors import BadMessage
from proxy.features.auth.address_groups import AddressGroups, AddressRow, source_group
from proxy.features.auth.authentication import Authentication, challenge_for_credentials
from proxy.features.auth.sender import authenticate, needs_authentication, record_billing_account
from proxy.features.auth.user_lookup import UserLookup, resolve_alias
from proxy.features.b2bua.other_sites import join_remote_consultation
from proxy.features.b2bua.parking import park, retrieve_parked_call, transfer_caller_when_callee_hangs_up
from proxy.features.b2bua.refer_handler import accept_refer
from proxy.features.b2bua.remote_party import InDialogRequestRecipient
from proxy.features.blf.subscribe import handle_blf_subscribe
from proxy.features.caller_id.screening import apply_screening
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile, track_call
from proxy.features.gateways.failover import DEFAULT_FAILOVER_STATUSES, GatewayResult, find_routes, relay_to
from proxy.features.gateways.gateway_sets import find_source_gateway
from proxy.features.media.anchor_options import CallerAndCalleeRelayInterfaces, anchor_request_media
from proxy.features.media.quality_reports import accept_quality_report
from proxy.features.path.edge_proxy import add_path
from proxy.features.pickup.call_pickup import pick_up
from proxy.features.policy_tools.auto_answer import remove_auto_answer_headers
from proxy.features.policy_tools.ratelimit import check_rate_limit
from proxy.features.redirect.call_forwarding import follow_redirect
from proxy.features.sql_location.on_demand import fetch_bindings_of_new_uri
from proxy.features.stir_shaken.feature import attest, verify_caller
from proxy.features.stir_shaken.verdict import Verdict
from proxy.features.topology_hiding.b2bua_tags import B2BUA_CALL_ID_PREFIX
from proxy.features.topology_hiding.external_headers import MASKED_CALL_ID_PREFIX, is_valid_call_id_prefix
from proxy.features.topology_hiding.session_timers import reject_if_session_interval_too_small
from proxy.gateways.gateway import Gateway
from proxy.gateways.routes import Routes
from proxy.limits.counters import REGISTERS_ACCEPTED, REGISTERS_REJECTED
from proxy.registrar.registration import is_behind_nat
from proxy.registrar.save import RegisterResult
from proxy.sip.address import Address
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.header_ids import (
    AUTHORIZATION,
    FROM,
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    PROXY_AUTHORIZATION,
    REMOTE_PARTY_ID,
    TO,
)
from proxy.sip.headers import NameAddr, parse_name_addr, rewrite_name_addr
from proxy.sip.message import Message
from proxy.sip.sdp import SessionDescription, parse_message_sdp
from proxy.sip.uri import Uri, parse_uri, uri_with

if cython.compiled:
    from proxy.api.slots import put_method  # importing it also speeds up attribute access
else:

    def put_method(owner: type, name: str, method: object) -> None:
        """Add or replace a method of a class."""
        setattr(owner, name, method)

    def authenticate_fast(request: Request, auth: Any, is_register: bool) -> User | None:
        """Return None: the digest fast path exists only in compiled builds."""
        return None

    def known(value: object) -> Generator[Any, Any, Any]:
        """Return `value` from an `await` without suspending."""
        yield from ()
        return value


Policy = Callable[["Request"], Coroutine[Any, Any, None]]

for owner, name in (
    (Dialog, "set_variable"),
    (Dialog, "variable"),
    (Message, "named"),
    (NameAddr, "param"),
    (Uri, "param"),
):
    put_method(owner, name, wrap_to_encode_str_arguments(getattr(owner, name)))


class Request(ProxyRequest, Server):
    """A new SIP request, as passed to the routing policy."""

    # -- properties and lookups ---------------------------------------------------------------

    @property
    def is_anonymous(self) -> bool:
        """True if the From header is anonymous (caller ID withheld)."""
        return is_anonymous_uri(parse_uri(self.message.from_uri))

    @property
    def has_identity(self) -> bool:
        """True if there is a P-Asserted-Identity, P-Preferred-Identity or Remote-Party-ID."""
        return has_identity_headers(self.message)

    @property
    def is_registered(self) -> bool:
        """True if the Request-URI has registered contacts that support this method.

        `lookup()` may still return none of them, if their connections are closed.
        """
        worker = self.worker
        return len(worker.registrar.lookup_targets(self.uri, self.method, worker.wall)) > 0

    @property
    def is_unsupported(self) -> bool:
        """True if the Request-URI has registered contacts, but none of them supports the request's
        method. The usual response is then 405.
        """
        worker = self.worker
        phones = worker.registrar.lookup_targets(self.uri, "", worker.wall)
        return len(phones) > 0 and not self.is_registered

    @property
    def behind_nat(self) -> bool:
        """True if the sender is behind NAT: its Via or Contact address differs from the source address."""
        return is_behind_nat(self.message, self.source, None)

    @property
    def description(self) -> SessionDescription:
        """The request's SDP (session description), parsed on first use."""
        if self._parsed_sdp is None:
            self._parsed_sdp = parse_message_sdp(self.message)
        return self._parsed_sdp

    @property
    def must_authenticate(self) -> bool:
        """True if [auth] is enabled and this is a REGISTER or a request from a local domain."""
        return needs_authentication(self)

    @property
    def transport(self) -> str:
        """The transport on which the request arrived: "udp", "tcp", "tls", "ws" or "wss"."""
        return TRANSPORT_NAMES[self.source.transport].decode()

    @property
    def peer_names(self) -> tuple[str, ...]:
        """The names in the sender's TLS certificate, verified against `[tls] client_ca`."""
        return tuple(self.source.tls_server_name.decode().split(",")) if self.source.tls_server_name else ()

    def check_source_address(self, group: int, pattern: str | bytes = "") -> AddressRow | None:
        """Return the row of the `address` table (trusted IP addresses) that matches the request's
        source, or None. Only rows of `group` are searched, or all rows if it is 0. `pattern` is
        text that the row's `pattern` column must match.
        """
        if self.forwarded_by is not None:
            return None
        groups: AddressGroups = self.worker.features[AddressGroups]
        return groups.find_source_entry(group, self.source, ensure_str(pattern))

    @property
    def source_group(self) -> int:
        """The group ID of the `address` table row that best matches the source address (longest
        prefix); -1 if there is none.
        """
        return source_group(self)

    @property
    def gateway(self) -> Gateway | None:
        """The gateway that sent the request, identified by source address, or None."""
        return find_source_gateway(self)

    @property
    def values(self) -> dict[Any, Any]:
        """A dictionary for the policy's own data, kept while this request is processed."""
        if self._values_stored_by_policy is None:
            self._values_stored_by_policy = {}
        return self._values_stored_by_policy

    def validate_dialog(self) -> Validity:
        """Check an in-dialog request's CSeq, Request-URI and Route against its dialog."""
        calls = self.worker.features.get(CallTracker)
        return Validity.NO_DIALOG if calls is None else calls.validate_in_dialog_request(self.forwarding)

    def pipe(self, name: StrOrBytes, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Check the rate limit called `name` (an OpenSIPS pipe). If the request is within the
        limit, count it and return True. `limit` and `algorithm` override the configured values.

        Emergency calls always pass.
        """
        if check_rate_limit(self.worker, ensure_str(name), limit, algorithm) or self.is_emergency:
            return True
        self.rejected_by = REJECTED_BY_RATE_LIMIT + as_bytes(name)
        return False

    # -- actions ------------------------------------------------------------------------------

    def hide(self, call_id: StrOrBytes | bool = False, user: bool = False, did_in_user: bool = False) -> None:
        """Enable topology hiding, so that each party sees only this server; call before `relay`.

        With `call_id` the callee gets a masked Call-ID; a string value is used as its prefix. With
        `user` each Contact keeps its user part. With `did_in_user` the dialog ID goes into the user
        part, for UAs that drop Contact URI parameters.
        """
        prefix = MASKED_CALL_ID_PREFIX if call_id is True else as_bytes(call_id or b"")
        if prefix and not is_valid_call_id_prefix(prefix):
            raise ValueError(f"{prefix!r} is not a valid Call-ID prefix")
        if not self.in_dialog and self.method != "REGISTER":  # a REGISTER must keep its Contact
            self.record_route()
            flags = (FLAG_KEEP_CONTACT_USER if user else b"") + (FLAG_PARAMS_IN_CONTACT_USER if did_in_user else b"")
            self.forwarding.topology_hiding_state = TopologyHidingState(flags, prefix)

    def stand_between(self, user: bool = False) -> None:
        """Handle the call as a back-to-back user agent (B2BUA), for peers that reject proxies.

        Each party gets a server-generated Call-ID, tags, CSeq numbers and session timers. B2BUA
        mode includes topology hiding. With `user`, each Contact keeps its user part.
        """
        reject_if_session_interval_too_small(self.message)
        self.hide(B2BUA_CALL_ID_PREFIX, user)
        hiding = self.forwarding.topology_hiding_state
        if hiding is not None and not hiding.is_b2bua:
            self.forwarding.topology_hiding_state = TopologyHidingState(
                hiding.flags + FLAG_B2BUA, hiding.call_id_prefix
            )

    def create_dialog(self, flags: str = "", timeout: int = 0, tag: StrOrBytes = "") -> bool:
        """Track the dialog that this INVITE creates; return False if the dialog table is full.

        Args:
            flags: The flag letters of OpenSIPS' `create_dialog()`, which docs/dialogs.md explains.
            timeout: The maximum call duration in seconds; by default `[dialog] default_timeout`.
            tag: The call's sharing tag; by default `[dialog] sharing_tag`.
        """
        return track_call(self, flags, timeout, tag)

    def anchor_media(
        self,
        caller: str = "",
        callee: str = "",
        networks: CallerAndCalleeRelayInterfaces = None,
        record: bool = False,
        engines: int = 0,
        codecs: Collection[str] = (),
    ) -> bool:
        """Route the call's media through a media relay (rtpengine) configured in `[media]`.

        `caller` and `callee` are the media profiles of the two parties. `networks` names the
        relay's interface towards the caller and its interface towards the callee. `record` enables
        call recording. `engines` is the number of the relay set to use. If `codecs` are given, the
        callee is offered only those and the relay transcodes.

        Return False if that relay set is not available, or if the request does not create a tracked
        call.
        """
        # after a redirect, the first routing has already decided this
        if self.forwarded_by is not None and self.aors_tried_in_redirects is not None:
            dialog = self._dialog()
            return dialog is not None and dialog.flags & FLAG_USES_MEDIA_RELAY > 0
        return anchor_request_media(self, caller, callee, networks, record, engines, codecs)

    def join_profile(self, name: StrOrBytes, value: StrOrBytes = "", limit: int | None = None) -> bool:
        """Count this call in the dialog profile `name` (a named group of calls) under `value`.
        Return False if `limit` calls are already counted there.

        The check and the insertion are atomic across workers. A dialog is created if there is none
        yet. Emergency calls ignore the limit.
        """
        return add_to_profile(self, name, value, limit)

    def leave_profile(self, name: StrOrBytes, value: StrOrBytes = "") -> bool:
        """Stop counting this call in the dialog profile `name` under `value`. Return False if it
        was not counted there.
        """
        return remove_from_profile(self, name, value)

    def watch(self, strangers: bool = False) -> Awaitable[bool]:
        """Accept or reject a BLF or presence SUBSCRIBE for a local user.

        The awaited result is False if this is any other kind of request. Only users of the same
        domain may subscribe, unless `strangers` also allows subscribers from outside that domain.
        """
        return MissingAwaitDetector("watch", handle_blf_subscribe(self, strangers))

    def pick_up(self, user: StrOrBytes, strangers: bool = False) -> Awaitable[bool]:
        """Pick up the call that is ringing at `user`; return False if none is ringing.

        Only users of the same domain may pick up, unless `strangers` is set.
        """
        return MissingAwaitDetector("pick_up", pick_up(self, as_bytes(user), strangers))

    def park(
        self, place: StrOrBytes, seconds: int = 120, back_to: StrOrBytes | None = None, music: StrOrBytes = ""
    ) -> bool:
        """Park the caller in the parking slot named `place`; return False if that slot is occupied.

        After `seconds` the call is recalled to `back_to`, or by default to the user who parked it.
        `music` is the URI of a music-on-hold server.
        """
        return park(self, as_bytes(place), seconds, as_bytes(back_to or b""), as_bytes(music))

    def on_hang_up(self, uri: StrOrBytes) -> None:
        """Connect the caller to `uri` when the callee hangs up; call before `relay`."""
        transfer_caller_when_callee_hangs_up(self, as_bytes(uri))

    def fetch(self, place: StrOrBytes, strangers: bool = False) -> Awaitable[bool]:
        """Connect this INVITE to the call that is parked in the slot named `place` (unpark).

        Await it; the result is False if the slot is empty. Only users of the parked call's domain
        may retrieve it, unless `strangers` also allows callers from other domains or from outside.
        """
        return MissingAwaitDetector("fetch", retrieve_parked_call(self, as_bytes(place), strangers))

    def add_path(self) -> None:
        """Add a Path header to a REGISTER that is forwarded to another registrar (RFC 3327).

        That registrar then routes the phone's calls via this server, where `relay()` sends them
        over the phone's connection or through its NAT.
        """
        if self.method != "REGISTER":
            raise ValueError("Path can be added only to a REGISTER")
        add_path(self.forwarding)

    @property
    def other_side(self) -> InDialogRequestRecipient:
        """The recipient of this in-dialog request, that is, the other party of the call."""
        return InDialogRequestRecipient(self.worker, self._dialog(), self.forwarding)

    @property
    def transferred_by(self) -> User | None:
        """The user who is billed for this call, if a transfer or a 3xx redirect has caused it.

        That is the transferor, or the user whose phone sent the 3xx. None for any other call.
        """
        return self.forwarded_by

    def transfer(
        self,
        on_leave: str = "go on",
        notify: str = "progress",
        music: StrOrBytes = "",
        renegotiate: bool = False,
        headers: Collection[str] = (),
    ) -> Awaitable[Request | None]:
        """Perform a call transfer on this server instead of relaying the in-dialog REFER.

        Args:
            on_leave: With "cancel", the new call is cancelled if the transferor hangs up before it
                is answered.
            notify: Which NOTIFYs the transferor gets: all "progress"; only the "result", for phones
                that treat ringing as success; or "never", with an immediate BYE.
            music: The URI of a music-on-hold server for the transferee, or "hold".
            renegotiate: Ask the transferee for a new SDP offer once the target has answered, or at
                once if the transferee is sent to a media server.
            headers: The headers in the Refer-To URI to pass on, besides User-to-User.

        Returns:
            An awaitable for the new INVITE to the transfer target. That INVITE needs no
            authentication and is billed to the transferor. The result is None if the REFER was
            rejected or needs no new INVITE.
        """
        return MissingAwaitDetector("transfer", self._transfer(on_leave, notify, as_bytes(music), renegotiate, headers))

    async def _transfer(
        self, on_leave: str, notify: str, music: bytes, renegotiate: bool, headers: Collection[str]
    ) -> Request | None:
        transfer = await accept_refer(self, on_leave, notify, music, renegotiate, headers)
        if transfer is None:
            return None
        transferee_address = self.source, self.listener
        call = create_invite_on_behalf_of_user(
            self.worker, transfer.invite_to_target, *transferee_address, transfer.billed_user
        )
        if transfer.billed_user is not None:
            call.forwarding.uri_from_3xx_or_refer = transfer.invite_to_target.request_uri
        await transfer.route_target_invite_through_policy(self, call)
        assert isinstance(call, Request)
        return None if await join_remote_consultation(call, self.message) else call

    def take_report(self) -> bool:
        """Handle a voice quality report (a PUBLISH with the vq-rtcpxr event, RFC 6035); return
        False for any other request.
        """
        return accept_quality_report(self)

    def fix_route(self) -> bool:
        """Restore the Request-URI and Route of an in-dialog request from its tracked dialog. Return
        False if the dialog is not tracked.
        """
        calls = self.worker.features.get(CallTracker)
        self._uri = None
        return calls is not None and calls.restore_route_from_dialog(self.forwarding)

    def attest(self, level: StrOrBytes, origid: StrOrBytes | None = None, key: str | None = None) -> bool:
        """Sign an initial INVITE with STIR/SHAKEN; call this before `relay`.

        `level` is the attestation level: "A", "B" or "C". `origid` is the origination identifier,
        by default a UUID for this call. If the call is already signed and is forwarded to another
        number, it gets a `div` PASSporT instead. `key` names one of `[stir] keys`.

        Return False if the call stays unsigned because the caller or the callee has no telephone
        number.
        """
        return attest(self, ensure_str(level), None if origid is None else ensure_str(origid), key)

    def verify_caller(self) -> Awaitable[Verdict]:
        """Verify an initial INVITE with STIR/SHAKEN and set `verstat`; await it for the `Verdict`.

        A failure does not reject the call.
        """
        return MissingAwaitDetector("verify_caller", verify_caller(self))

    def screen_caller_id(
        self, number: StrOrBytes = "", allowed: Collection[StrOrBytes] = (), name: StrOrBytes | None = None
    ) -> bool:
        """Present a verified caller ID, honour privacy, and remove the identities that the sender claims.

        Return False if no number is verified. `sipherd.Request.screen_caller_id` describes the arguments.
        """
        if isinstance(allowed, (str, bytes)):
            raise TypeError("allowed takes a list of prefixes, not one string")
        prefixes = tuple(map(as_bytes, allowed)) if allowed else ()
        return apply_screening(
            self, as_bytes(number) if number else b"", prefixes, None if name is None else as_bytes(name)
        )

    def remove_identity(self) -> int:
        """Remove P-Asserted-Identity, P-Preferred-Identity and Remote-Party-ID.

        They should be accepted only from trusted sources. Return the number of lines removed.
        """
        return sum(self.forwarding.header_changes().remove(name) for name in IDENTITY_HEADERS)

    def remove_auto_answer(self) -> int:
        """Remove auto-answer (intercom) hints; return the number of header lines affected."""
        return remove_auto_answer_headers(self.forwarding.header_changes())

    def remove_header(self, name: StrOrBytes) -> int:
        """Remove all lines of a header from the forwarded request; return how many there were."""
        return self.forwarding.header_changes().remove(as_bytes(name))

    def replace_header(self, name: StrOrBytes, value: StrOrBytes) -> None:
        """Replace all lines of a header in the forwarded request with a single one."""
        self.forwarding.header_changes().replace(as_bytes(name), as_bytes(value))

    def replace_body(self, body: StrOrBytes, content_type: StrOrBytes | None = None) -> None:
        """Replace the body of the forwarded request; an empty `body` removes it."""
        forwarding = self.forwarding
        body_and_type = as_bytes(body), as_bytes(content_type or b"")
        forwarding.message = change_body(self.message, forwarding.header_changes(), *body_and_type)

    def change_uri(
        self, user: StrOrBytes | None = None, host: StrOrBytes | None = None, port: int | None = None
    ) -> None:
        """Change the Request-URI's user, host or port for later `lookup` and `relay` calls."""
        user = None if user is None else as_bytes(user)
        host = None if host is None else as_bytes(host)
        uri = self._parsed_uri()
        if uri.scheme == b"tel" and (host or (user and port is None)):
            as_sip = parse_uri(b"sip:%b@invalid;user=phone" % uri.user)  # RFC 3261 §19.1.6
            changed = uri_with(as_sip, user, host, port)
            self.set_request_uri(changed if host else b"tel:" + parse_uri(changed).user)
        else:
            self.set_request_uri(uri_with(uri, user, host, port))

    def change_from(
        self,
        display: StrOrBytes | None = None,
        uri: StrOrBytes | None = None,
        user: StrOrBytes | None = None,
        host: StrOrBytes | None = None,
    ) -> None:
        """Change the display name or URI in the From header of the forwarded request. Raise
        ValueError for an in-dialog request.

        Changes from earlier calls of this method are kept.
        """
        self._change_name_addr(FROM, display, uri, user, host)

    def change_to(
        self,
        display: StrOrBytes | None = None,
        uri: StrOrBytes | None = None,
        user: StrOrBytes | None = None,
        host: StrOrBytes | None = None,
    ) -> None:
        """Change the display name or URI in the To header of the forwarded request. Raise
        ValueError for an in-dialog request.
        """
        self._change_name_addr(TO, display, uri, user, host)

    def authorize(
        self, realm: StrOrBytes | None = None, www: bool | None = None, own: bool = True
    ) -> Awaitable[User | None]:
        """Authenticate the sender (RFC 3261 §22); await it to get the `User`.

        The result is None if the request was instead challenged (401, 407) or rejected (403, 503).

        If `www` is True the challenge is a 401, and if False a 407. By default only REGISTER gets
        401. With `own`, the To of a REGISTER or the From of any other request must be the
        authenticated user's own address.
        """
        self.has_unawaited_authorize = True
        return _make_authorize_awaitable(self, None if realm is None else as_bytes(realm), www, own)

    def challenge(self, realm: StrOrBytes | None = None, www: bool | None = None) -> None:
        """Send a digest challenge for `realm`. It is a 401 if `www` is True, and a 407 if it is
        False. By default only a REGISTER gets 401.
        """
        auth = self.worker.features.get(Authentication)
        if auth is None:
            raise RuntimeError("challenge() needs [auth] enabled = true")
        as_registrar = self.method == "REGISTER" if www is None else www
        realm_bytes = as_bytes(realm) if realm else auth.realm_for_request(self, as_registrar)
        auth.challenge(self, as_registrar, realm_bytes, False)

    def alias_lookup(self) -> Awaitable[bool]:
        """If the Request-URI is an alias in the `dbaliases` table, replace it with the real user.

        The awaited result is False if it is not an alias.
        """
        return MissingAwaitDetector("alias_lookup", self._alias_lookup())

    async def _alias_lookup(self) -> bool:
        user_lookup = self.worker.features.get(UserLookup)
        resolved = None if user_lookup is None else await resolve_alias(user_lookup, self.uri)
        if resolved is None:
            return False
        self.forwarding.request_uri = resolved
        self._uri = None
        await fetch_bindings_of_new_uri(self)
        return True

    def save(self) -> None:
        """Store a REGISTER's bindings and send the response (RFC 3261 §10.3)."""
        if self.has_unawaited_authorize or RECORDED_MISSING_AWAITS:
            raise self.make_missing_await_error()
        if self.final_status >= 300:  # the policy has challenged or rejected it, but did not return
            return
        worker = self.worker
        for feature in worker.features.hooks_for_save_registration:
            if feature.save_registration(self):
                return
        result = self._store_bindings()
        if not result.status:  # the phone will retransmit
            self.drop()
            return
        if result.status >= 300:
            self.rejected_by = REJECTED_BAD_REQUEST
        else:
            for feature in worker.features.hooks_for_delay_register_response:
                if feature.delay_register_response(self, result):
                    return
        self.send_response(result.status, result.reason, result.headers, b"")

    def _save_without_response(self) -> bool:
        """Store a REGISTER's bindings, and leave the response to the policy. Return False if they were not stored."""
        if self.has_unawaited_authorize or RECORDED_MISSING_AWAITS:
            raise self.make_missing_await_error()
        if self.worker.features.hooks_for_save_registration:
            raise RuntimeError('save(respond=False) does not work in the storage mode "sql-only"')
        return self.final_status < 300 and 200 <= self._store_bindings().status < 300

    def _store_bindings(self) -> RegisterResult:
        """Pass the REGISTER to the registrar, and count the result unless its status is 0, which
        means that no response is to be sent.
        """
        worker = self.worker
        local_address: Address = worker.server_identity.listeners[self.listener]
        result = worker.registrar.save(
            self.message, self.source, local_address.hostport_with_uri_params, worker.wall_ms
        )
        if result.status:
            is_accepted = result.status < 300
            if self.source.flow and is_accepted and worker.open_connection_tables is not None:
                worker.open_connection_tables.mark_flow_as_used_by_registration(self.source.flow)
            worker.counters.add(REGISTERS_ACCEPTED if is_accepted else REGISTERS_REJECTED, 1)
        return result

    def follow(self, outcome: RelayFuture | GatewayResult, at_most: int = 5) -> Awaitable[RelayFuture | GatewayResult]:
        """Follow a phone's 3xx redirect; await it to get the new outcome.

        The policy's `on_request` handler decides whether the redirecting user may call the new URI.
        If `outcome` is not a 3xx, it is returned unchanged. Loops are prevented, and at most
        `at_most` redirects are followed per call.
        """
        return MissingAwaitDetector("follow", follow_if_redirected(self, outcome, at_most))

    def routes(self, number: str | bytes = "", *, group: int | None = None) -> Routes:
        """Return the gateways that the `dr_rules` routing table lists for the called number, to pass to `relay_to`.

        The result is false if no rule matches. `group` is the rule group; the default is the
        caller's group in dr_groups.
        """
        uri_number = self.worker.emergency_call_matcher.dialled_number(parse_uri(self.forwarding.request_uri))
        dialled_number = ensure_str(number) or uri_number.decode("utf-8", "replace")
        caller = parse_uri(self.message.from_uri)
        return find_routes(self.worker, dialled_number, caller, group)

    def relay_to(
        self,
        gateways: str | bytes | Routes,
        *,
        key: str | bytes | None = None,
        at_most: int = 0,
        try_next: Collection[int] = DEFAULT_FAILOVER_STATUSES,
        timeout: float | None = None,
        silence: float | None = None,
        resource: StrOrBytes = "",
    ) -> Awaitable[GatewayResult]:
        """Forward the request to a set of [gateways] with failover; await it for the result.

        The set's gateway order and capacity limits are applied. If no gateway has capacity, the
        caller gets 503 unless the policy does something else.

        Args:
            gateways: The name of the set, or the result of `routes()`.
            key: Requests with the same key go to the same gateway.
            at_most: The maximum number of gateways to try.
            try_next: The statuses that cause failover to the next gateway.
            timeout: Seconds to wait for an answer.
            silence: Seconds to wait for any response from a gateway.
            resource: A load_balancer resource. If given, only its limits count.
        """
        destination = ensure_str(gateways) if isinstance(gateways, bytes) else gateways
        return relay_to(self, destination, key, at_most, try_next, timeout, silence, ensure_str(resource))

    def _change_name_addr(
        self,
        header: int,
        display: StrOrBytes | None,
        uri: StrOrBytes | None,
        user: StrOrBytes | None,
        host: StrOrBytes | None,
    ) -> None:
        """Change the display name or URI in the From or To header, keeping the tag and other parameters."""
        if self.in_dialog:
            raise ValueError("From and To cannot be changed within a dialog (RFC 3261 §12.2.1.1)")
        display = None if display is None else as_bytes(display)
        uri = None if uri is None else as_bytes(uri)
        if display is not None:
            validate_header_value(display)
        if uri is not None:
            try:
                parse_uri(uri)
            except BadMessage as error:
                raise ValueError(f"{uri!r} is not a valid URI: {error.reason}") from None
        # the value that an earlier call of this method has set, if any
        current_value = self.forwarding.header_changes().new_header_value(header)
        address = parse_name_addr(current_value or self.message.value(self.message.first_header_index(header)))
        if user is not None or host is not None:
            user = None if user is None else as_bytes(user)
            host = None if host is None else as_bytes(host)
            uri = uri_with(parse_uri(address.uri if uri is None else uri), user, host, None)
        self.forwarding.rewrite_from_to_or_call_id(header, rewrite_name_addr(address, display, uri))


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class AuthorizeAwaitable:
    """The awaitable that `Request.authorize` returns. Awaiting it performs digest authentication
    and gives the user, or None. It is a class because that is faster than a coroutine when no
    database lookup is needed.
    """

    request: Request
    realm: bytes | None
    uses_www_authenticate: bool | None
    requires_matching_user: bool

    def __await__(self) -> Generator[Any, Any, User | None]:
        request = self.request
        user = try_authenticate_fast(request, self.realm, self.uses_www_authenticate, self.requires_matching_user)
        if user is not NotImplemented:
            return known(user)
        return authenticate(request, self.realm, self.uses_www_authenticate, self.requires_matching_user).__await__()


def follow_if_redirected(
    request: Request, outcome: RelayFuture | GatewayResult, max_redirects: int
) -> AsyncOperation | Coroutine[Any, Any, RelayFuture | GatewayResult]:
    """Return an awaitable that follows the redirect if `outcome` is a 3xx response.

    Any other `outcome` is passed through. For a 2xx the awaitable is already complete, which saves
    creating a coroutine.
    """
    if not 200 <= getattr(outcome, "status", 0) < 300:  # a wrong argument fails when awaited
        return follow_redirect(request, outcome, max_redirects)
    pending = AsyncOperation()
    pending.finish(outcome)
    return pending


def has_identity_headers(message: Message) -> bool:
    """Return True if there is a P-Asserted-Identity, P-Preferred-Identity or Remote-Party-ID."""
    return message.has(P_ASSERTED_IDENTITY) or message.has(P_PREFERRED_IDENTITY) or message.has(REMOTE_PARTY_ID)


def try_authenticate_fast(
    request: Request, realm: bytes | None, use_401_challenge: bool | None, check_user: bool
) -> Any:
    """Try to check a request's digest credentials at once, without a database lookup.

    This is the fast path of `Request.authorize`. Return the user if the credentials are accepted,
    and None if the request had no credentials and was challenged. Return `NotImplemented` in all
    other cases, which need the full check in `authenticate`.
    """
    request.has_unawaited_authorize = False
    auth = request.worker.features.get(Authentication)
    if auth is None or request.forwarded_by is not None:
        return NotImplemented
    is_register = request.method == "REGISTER"
    as_registrar = is_register if use_401_challenge is None else bool(use_401_challenge)
    if not request.message.has(AUTHORIZATION if as_registrar else PROXY_AUTHORIZATION):
        challenge_for_credentials(request, auth, realm, as_registrar, check_user)
        return None
    if not check_user or realm is not None or as_registrar != is_register:
        return NotImplemented
    user = authenticate_fast(request, auth, is_register)
    if user is None:
        return NotImplemented
    if not is_register:
        record_billing_account(request, user)
    return user


def _make_authorize_awaitable(
    request: Request, realm: bytes | None, www: bool | None, check_user: bool
) -> AuthorizeAwaitable:
    """Create the awaitable that `Request.authorize` returns.

    It uses `__new__` and sets the fields directly, which is faster than calling the class.
    """
    awaitable = AuthorizeAwaitable.__new__(AuthorizeAwaitable)
    awaitable.request = request
    awaitable.realm = realm
    awaitable.uses_www_authenticate = www
    awaitable.requires_matching_user = check_user
    return awaitable
