"""`Request` of the first policy API, an adapter over `sipherd.Request`. It is frozen.

A member calls its counterpart in `sipherd.Request`, or the function behind it where the results or messages differ.
Released policies read the fields of the internal request, so this class extends it, and a worker creates no other.

A policy is `async def on_request(request)`. It responds (`reply`, `save`), forwards the request
(`relay`) or drops it. Awaiting `relay` returns the outcome. After a failure the policy may relay
again or reply itself; otherwise the best response is forwarded upstream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any

import cython

from proxy.api.public.operations import (
    anchor_unless_redirected,
    follow_if_redirected,
    make_authorization,
    save_and_respond,
    start_transfer,
)
from proxy.api.public.request import to_public_request
from proxy.api.server import Server
from proxy.core.policy_usage import MissingAwaitDetector, wrap_to_encode_str_arguments
from proxy.core.proxy_request import ProxyRequest
from proxy.core.relay_future import RelayFuture
from proxy.core.runner import StrOrBytes
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.validation import Validity
from proxy.features.access.actor import is_in_called_tenant
from proxy.features.auth.address_groups import AddressRow, source_group
from proxy.features.auth.sender import needs_authentication
from proxy.features.b2bua.parking import retrieve_parked_call
from proxy.features.b2bua.remote_party import InDialogRequestRecipient
from proxy.features.blf.subscribe import handle_blf_subscribe
from proxy.features.gateways.failover import DEFAULT_FAILOVER_STATUSES, GatewayResult, relay_to
from proxy.features.gateways.gateway_sets import find_source_gateway
from proxy.features.media.anchor_options import CallerAndCalleeRelayInterfaces
from proxy.features.stir_shaken.verdict import Verdict
from proxy.gateways.gateway import Gateway
from proxy.gateways.routes import Routes
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.headers import NameAddr
from proxy.sip.message import Message
from proxy.sip.sdp import SessionDescription, parse_message_sdp
from proxy.sip.uri import Uri

if cython.compiled:
    from proxy.api.slots import put_method  # importing it also speeds up attribute access
else:

    def put_method(owner: type, name: str, method: object) -> None:
        """Add or replace a method of a class."""
        setattr(owner, name, method)


Policy = Callable[["Request"], Coroutine[Any, Any, None]]

for owner, name in (
    (Dialog, "set_variable"),
    (Dialog, "variable"),
    (Message, "named"),
    (NameAddr, "param"),
    (Uri, "param"),
):
    put_method(owner, name, wrap_to_encode_str_arguments(getattr(owner, name)))


class OtherSide(InDialogRequestRecipient):
    """The recipient of an in-dialog request."""

    def takes(self, method: str) -> bool:
        """Return True if a request with `method` should be relayed to this party."""
        return self.supports(method)


class Request(ProxyRequest, Server):
    """A new SIP request, as passed to the routing policy."""

    # -- properties and lookups ---------------------------------------------------------------

    @property
    def is_from_colleague(self) -> bool:
        """True if the caller is a user of the called domain (the same tenant). Before `authorize`, that is a claim."""
        return is_in_called_tenant(self)

    @property
    def is_anonymous(self) -> bool:
        """True if the From header is anonymous (caller ID withheld)."""
        return to_public_request(self).is_anonymous

    @property
    def has_identity(self) -> bool:
        """True if there is a P-Asserted-Identity, P-Preferred-Identity or Remote-Party-ID."""
        return to_public_request(self).has_identity

    @property
    def is_registered(self) -> bool:
        """True if the Request-URI has registered contacts that support this method.

        `lookup()` may still return none of them, if their connections are closed.
        """
        return to_public_request(self).is_registered

    @property
    def is_unsupported(self) -> bool:
        """True if the Request-URI has registered contacts, but none of them supports the request's
        method. The usual response is then 405.
        """
        return to_public_request(self).is_method_unsupported

    @property
    def behind_nat(self) -> bool:
        """True if the sender is behind NAT: its Via or Contact address differs from the source address."""
        return to_public_request(self).behind_nat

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
        return to_public_request(self).transport

    @property
    def peer_names(self) -> tuple[str, ...]:
        """The names in the sender's TLS certificate, verified against `[tls] client_ca`."""
        return to_public_request(self).certificate_names

    def check_source_address(self, group: int, pattern: str | bytes = "") -> AddressRow | None:
        """Return the row of the `address` table (trusted IP addresses) that matches the request's
        source, or None. Only rows of `group` are searched, or all rows if it is 0. `pattern` is
        text that the row's `pattern` column must match.
        """
        return to_public_request(self).check_source_address(group, ensure_str(pattern))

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
        return to_public_request(self).values

    def validate_dialog(self) -> Validity:
        """Check an in-dialog request's CSeq, Request-URI and Route against its dialog."""
        return to_public_request(self).validate_dialog()

    # -- actions ------------------------------------------------------------------------------

    def hide(self, call_id: StrOrBytes | bool = False, user: bool = False, did_in_user: bool = False) -> None:
        """Enable topology hiding, so that each party sees only this server; call before `relay`.

        With `call_id` the callee gets a masked Call-ID; a string value is used as its prefix. With
        `user` each Contact keeps its user part. With `did_in_user` the dialog ID goes into the user
        part, for UAs that drop Contact URI parameters.
        """
        to_public_request(self).hide_topology(
            call_id=ensure_str(call_id) if isinstance(call_id, bytes) else call_id,
            keep_user=user,
            dialog_id_in_user=did_in_user,
        )

    def stand_between(self, user: bool = False) -> None:
        """Handle the call as a back-to-back user agent (B2BUA), for peers that reject proxies.

        Each party gets a server-generated Call-ID, tags, CSeq numbers and session timers. B2BUA
        mode includes topology hiding. With `user`, each Contact keeps its user part.
        """
        to_public_request(self).b2bua(keep_user=user)

    def create_dialog(self, flags: str = "", timeout: int = 0, tag: StrOrBytes = "") -> bool:
        """Track the dialog that this INVITE creates; return False if the dialog table is full.

        Args:
            flags: The flag letters of OpenSIPS' `create_dialog()`, which docs/dialogs.md explains.
            timeout: The maximum call duration in seconds; by default `[dialog] default_timeout`.
            tag: The call's sharing tag; by default `[dialog] sharing_tag`.
        """
        return to_public_request(self).create_dialog(flags, timeout=timeout, tag=ensure_str(tag))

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
        return anchor_unless_redirected(self, caller, callee, networks, record, engines, codecs)

    def join_profile(self, name: StrOrBytes, value: StrOrBytes = "", limit: int | None = None) -> bool:
        """Count this call in the dialog profile `name` (a named group of calls) under `value`.
        Return False if `limit` calls are already counted there.

        The check and the insertion are atomic across workers. A dialog is created if there is none
        yet. Emergency calls ignore the limit.
        """
        return to_public_request(self).join_profile(ensure_str(name), ensure_str(value), limit=limit)

    def leave_profile(self, name: StrOrBytes, value: StrOrBytes = "") -> bool:
        """Stop counting this call in the dialog profile `name` under `value`. Return False if it
        was not counted there.
        """
        return to_public_request(self).leave_profile(ensure_str(name), ensure_str(value))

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
        return to_public_request(self).pick_up(ensure_str(user), other_domains=strangers)

    def park(
        self, place: StrOrBytes, seconds: int = 120, back_to: StrOrBytes | None = None, music: StrOrBytes = ""
    ) -> bool:
        """Park the caller in the parking slot named `place`; return False if that slot is occupied.

        After `seconds` the call is recalled to `back_to`, or by default to the user who parked it.
        `music` is the URI of a music-on-hold server.
        """
        return to_public_request(self).park(
            ensure_str(place), timeout=seconds, recall_to=_optional_text(back_to), music=ensure_str(music)
        )

    def on_hang_up(self, uri: StrOrBytes) -> None:
        """Connect the caller to `uri` when the callee hangs up; call before `relay`."""
        to_public_request(self).redirect_on_hang_up(ensure_str(uri))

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
        to_public_request(self).add_path()

    @property
    def other_side(self) -> OtherSide:
        """The recipient of this in-dialog request, that is, the other party of the call."""
        return OtherSide(self.worker, self._dialog(), self.forwarding)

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
        return MissingAwaitDetector(
            "transfer", start_transfer(self, on_leave, notify, as_bytes(music), renegotiate, headers)
        )

    def take_report(self) -> bool:
        """Handle a voice quality report (a PUBLISH with the vq-rtcpxr event, RFC 6035); return
        False for any other request.
        """
        return to_public_request(self).accept_quality_report()

    def fix_route(self) -> bool:
        """Restore the Request-URI and Route of an in-dialog request from its tracked dialog. Return
        False if the dialog is not tracked.
        """
        return to_public_request(self).fix_route()

    def attest(self, level: StrOrBytes, origid: StrOrBytes | None = None, key: str | None = None) -> bool:
        """Sign an initial INVITE with STIR/SHAKEN; call this before `relay`.

        `level` is the attestation level: "A", "B" or "C". `origid` is the origination identifier,
        by default a UUID for this call. If the call is already signed and is forwarded to another
        number, it gets a `div` PASSporT instead. `key` names one of `[stir] keys`.

        Return False if the call stays unsigned because the caller or the callee has no telephone
        number.
        """
        any_level: Any = level  # validated at run time
        return to_public_request(self).attest(any_level, _optional_text(origid), key=key)

    def verify_caller(self) -> Awaitable[Verdict]:
        """Verify an initial INVITE with STIR/SHAKEN and set `verstat`; await it for the `Verdict`.

        A failure does not reject the call.
        """
        return to_public_request(self).verify_caller()

    def screen_caller_id(
        self, number: StrOrBytes = "", allowed: Collection[StrOrBytes] = (), name: StrOrBytes | None = None
    ) -> bool:
        """Present a verified caller ID, honour privacy, and remove the identities that the sender claims.

        Return False if no number is verified. `sipherd.Request.screen_caller_id` describes the arguments.
        """
        prefixes: Collection[Any] = allowed  # bytes are accepted too
        return to_public_request(self).screen_caller_id(ensure_str(number), allowed=prefixes, name=_optional_text(name))

    def remove_identity(self) -> int:
        """Remove P-Asserted-Identity, P-Preferred-Identity and Remote-Party-ID.

        They should be accepted only from trusted sources. Return the number of lines removed.
        """
        return to_public_request(self).remove_identity()

    def remove_auto_answer(self) -> int:
        """Remove auto-answer (intercom) hints; return the number of header lines affected."""
        return to_public_request(self).remove_auto_answer()

    def remove_header(self, name: StrOrBytes) -> int:
        """Remove all lines of a header from the forwarded request; return how many there were."""
        return self.forwarding.header_changes().remove(as_bytes(name))

    def replace_header(self, name: StrOrBytes, value: StrOrBytes) -> None:
        """Replace all lines of a header in the forwarded request with a single one."""
        self.forwarding.header_changes().replace(as_bytes(name), as_bytes(value))

    def replace_body(self, body: StrOrBytes, content_type: StrOrBytes | None = None) -> None:
        """Replace the body of the forwarded request; an empty `body` removes it."""
        to_public_request(self).replace_body(body, _optional_text(content_type))

    def change_uri(
        self, user: StrOrBytes | None = None, host: StrOrBytes | None = None, port: int | None = None
    ) -> None:
        """Change the Request-URI's user, host or port for later `lookup` and `relay` calls."""
        to_public_request(self).change_uri(user=_optional_text(user), host=_optional_text(host), port=port)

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
        to_public_request(self).change_from(
            name=_optional_text(display), uri=_optional_text(uri), user=_optional_text(user), host=_optional_text(host)
        )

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
        to_public_request(self).change_to(
            name=_optional_text(display), uri=_optional_text(uri), user=_optional_text(user), host=_optional_text(host)
        )

    def authorize(
        self, realm: StrOrBytes | None = None, www: bool | None = None, own: bool = True
    ) -> Awaitable[User | None]:
        """Authenticate the sender (RFC 3261 §22); await it to get the `User`.

        The result is None if the request was instead challenged (401, 407) or rejected (403, 503).

        If `www` is True the challenge is a 401, and if False a 407. By default only REGISTER gets
        401. With `own`, the To of a REGISTER or the From of any other request must be the
        authenticated user's own address.
        """
        return make_authorization(self, None if realm is None else as_bytes(realm), www, own, False)

    def challenge(self, realm: StrOrBytes | None = None, www: bool | None = None) -> None:
        """Send a digest challenge for `realm`. It is a 401 if `www` is True, and a 407 if it is
        False. By default only a REGISTER gets 401.
        """
        to_public_request(self).challenge(_optional_text(realm), www=www)

    def alias_lookup(self) -> Awaitable[bool]:
        """If the Request-URI is an alias in the `dbaliases` table, replace it with the real user.

        The awaited result is False if it is not an alias.
        """
        return to_public_request(self).alias_lookup()

    def save(self) -> None:
        """Store a REGISTER's bindings and send the response (RFC 3261 §10.3)."""
        save_and_respond(self)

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
        return to_public_request(self).routes(ensure_str(number), group=group)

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


def _optional_text(text: StrOrBytes | None) -> str | None:
    return None if text is None else ensure_str(text)
