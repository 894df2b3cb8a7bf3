"""The routing operations on a request that the policy API and the features share."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import cython

from proxy.constants import reason_phrase
from proxy.core.context import WorkerContext
from proxy.core.policy_usage import RECORDED_MISSING_AWAITS
from proxy.core.privacy import claimed_caller_uri, is_anonymous_uri, is_trusted_address, proxy_authorization_realm
from proxy.core.relay_future import RelayFuture
from proxy.core.request import ServerRequest
from proxy.core.runner import StrOrBytes
from proxy.core.targets import reachable_targets
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_NO_REGISTERED_PHONE
from proxy.dialog.dialog import Dialog
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.grammar import as_bytes
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import contains_text

# What a worker calls for each new request.
Policy = Callable[["ProxyRequest"], Coroutine[Any, Any, None]]


class ProxyRequest(ServerRequest):
    """A received SIP request with the routing operations that policies and features share.

    They can inspect it, look up the called user's contacts, reply to it and forward it.
    """

    @property
    def uri(self) -> Uri:
        """The Request-URI, parsed."""
        return self._parsed_uri()

    def _parsed_uri(self) -> Uri:
        """Return the parsed Request-URI; faster in compiled code than the `uri` property."""
        if self._uri is None:
            self._uri = parse_uri(self.forwarding.request_uri)
        return self._uri

    @property
    def is_for_us(self) -> bool:
        """True if the Request-URI names a local domain or listener, or an emergency service."""
        return self._is_for_us()

    def _is_for_us(self) -> bool:
        """Return True if the Request-URI is local; a faster form of the property `is_for_us`."""
        identity = self.worker.server_identity
        text = self.forwarding.request_uri
        has_no_user = not contains_text(text, b"@")  # typical of keepalives, which reuse a few URIs
        if has_no_user and self._uri is None:
            self._uri = identity.get_cached_local_uri(text)
            if self._uri is not None:
                return True
        uri = self._parsed_uri()
        if identity.is_ours(uri):
            if has_no_user:
                identity.cache_local_uri(uri)
            return True
        return not uri.is_sip and self.is_emergency

    @property
    def is_emergency(self) -> bool:
        """Return True if the request belongs to an emergency call (see `[routing] emergency`).

        For a new call, the To and Resource-Priority headers count only if the request comes from a
        gateway or a trusted address. Otherwise any caller could set them to bypass the limits from
        which emergency calls are exempt. They do not count once a user has forwarded the call.
        """
        return self._is_emergency()

    def _is_emergency(self) -> bool:
        """Return True if the request belongs to an emergency call. This implements the property
        `is_emergency`, and is faster to call from compiled code.
        """
        matcher, message = self.worker.emergency_call_matcher, self.message
        if not matcher.matches_request(message):
            return False
        if self.in_dialog or matcher.has_emergency_request_uri(message):
            return True
        return self.forwarded_by is None and is_trusted_address(self.worker, self.source)

    @property
    def is_from_us(self) -> bool:
        """True if the caller claims to be a user of a local domain, whatever port its URI has.

        The claim is taken from From or, for an anonymous caller, from P-Preferred-Identity or the
        realm of its credentials. It is not authenticated.
        """
        if self.forwarded_by is not None:
            return True
        identity = self.worker.server_identity
        uri = parse_uri(self.message.from_uri)
        if identity.is_local_user_uri(uri):
            return True
        if not is_anonymous_uri(uri):
            return False
        caller = claimed_caller_uri(self.message)
        if caller is not None:
            return identity.is_local_user_uri(caller)
        realm = proxy_authorization_realm(self.message)
        if not realm:
            return False
        for feature in self.worker.features.hooks_for_serves_realm:
            if feature.serves_realm(realm):
                return True
        return identity.serves_domain(realm)

    @property
    def has_route(self) -> bool:
        """True if Route entries remain after this server's own were removed."""
        return len(self.forwarding.get_remaining_routes()) > 0

    @property
    def came_by_our_route(self) -> bool:
        """True if the request has the Route entry that this server signed for its dialog."""
        return self.has_own_route

    def lookup(self, uri: bytes | None = None) -> list[Target]:
        """Return the registered contacts of the Request-URI, or of `uri`, ordered by q.

        Only reachable contacts that support the request's method are returned. If no contact is
        registered for the Request-URI of an emergency call, the contacts registered for all
        configured emergency numbers are returned.
        """
        return lookup_contacts(self, uri, self.method)

    @property
    def dialog(self) -> Dialog | None:
        """The tracked dialog that this request belongs to or creates; None if there is none."""
        return self._dialog()

    def _dialog(self) -> Dialog | None:
        """Return the request's dialog; faster in compiled code than the `dialog` property."""
        observer = self.worker.features.dialog_observer
        return None if observer is None else observer.find_dialog(self.forwarding)

    def record_route(self) -> None:
        """Add Record-Route, so that in-dialog requests pass this server (RFC 3261 §16.6 step 4)."""
        self.forwarding.adds_record_route = True

    def reply(self, status: int, reason: str = "", headers: bytes = b"", body: StrOrBytes = b"") -> None:
        """Send a response to the request; `headers` are complete lines, including CRLF."""
        if not 100 <= status <= 699:
            raise ValueError(f"status must be 100 to 699, not {status}")
        if reason and not reason.isprintable():
            raise ValueError("a reason phrase must not contain line breaks or control characters")
        phrase = reason.encode() if reason else reason_phrase(status)
        if status >= 200 and (self.has_unawaited_authorize or RECORDED_MISSING_AWAITS):
            raise self.make_missing_await_error()
        forwarded = self.forwarded_by is not None and self.aors_tried_in_redirects is not None
        if status >= 300 and forwarded:  # a redirect's failure is not sent to the caller
            self.fallback_response_status = status
            return
        self.send_response(status, phrase, headers, body if isinstance(body, bytes) else as_bytes(body))

    def drop(self) -> None:
        """Drop the request without sending any response; do nothing if it already has one."""
        # The transaction must still retransmit a response, or send one that waits for a database.
        is_unsent_ack = self.method == "ACK" and self.outcome is None
        if is_unsent_ack or not (self.final_status or self.is_response_deferred):
            self.dropped = True

    def relay(
        self,
        targets: list[Target] | None = None,
        timeout: float | None = None,
        response_timeout: float | None = None,
        continue_on_6xx: bool = False,
    ) -> RelayFuture:
        """Forward the request to `targets`, or else along its Route or to its Request-URI.

        This is stateful forwarding (RFC 3261 §16). If an earlier `relay()` is still running, the
        targets are added to it.

        Args:
            timeout: The seconds to wait for an answer. Ringing branches are then cancelled, and the
                result is 408.
            response_timeout: The seconds to wait for any response from one address. The host's next address
                is then tried; if there is none, the result is 408.
            continue_on_6xx: If True, a 6xx does not cancel the other branches.
        """
        if self.has_unawaited_authorize or RECORDED_MISSING_AWAITS:
            raise self.make_missing_await_error()
        if targets is not None:
            _check_targets(self.worker, targets)
        return self.forward(targets, timeout, response_timeout, continue_on_6xx)


def _check_targets(worker: WorkerContext, targets: list[Target]) -> None:
    """Raise ValueError if a policy has given a target a socket that is not one of this server's listeners."""
    for target in targets:
        if target.socket and not target.methods and target.socket not in worker.server_identity.listener_by_socket:
            names = b", ".join(sorted(worker.server_identity.listener_by_socket)).decode()
            raise ValueError(f"{target.socket!r} is not one of the listeners: {names}")


def make_proxy_request(worker: WorkerContext, message: Message, source: Address, listener: int) -> ProxyRequest:
    """Create the request object for a SIP message.

    The constructor is bypassed, because calling the class costs as much as running most policies.
    """
    proxy_request = ProxyRequest.__new__(ProxyRequest)
    proxy_request.init_request(worker, message, source, listener)
    return proxy_request


def create_invite_on_behalf_of_user(
    worker: WorkerContext, invite: Message, source: Address, listener: int, user: User | None
) -> ProxyRequest:
    """Create the request object for an INVITE that this server generates on behalf of `user`. The
    call is billed to that user.
    """
    proxy_request = make_proxy_request(worker, invite, source, listener)
    proxy_request.forwarded_by = user
    return proxy_request


def lookup_contacts(request: ProxyRequest, uri: bytes | None, method: str) -> list[Target]:
    """Return the reachable contacts of `uri`, or of the Request-URI if `uri` is None.

    A contact whose Allow header lacks `method` is left out, unless `method` is empty.
    """
    worker = request.worker
    called_uri = request._parsed_uri() if uri is None else parse_uri(uri)
    targets = worker.registrar.lookup_targets(called_uri, method, worker.wall)
    if not targets and uri is None and request.is_emergency:
        for number in worker.emergency_call_matcher.emergency_number_uris(worker.server_identity.default_host):
            targets += lookup_contacts(request, as_bytes(number), method)
    if not targets:
        request.rejected_by = REJECTED_NO_REGISTERED_PHONE
    return reachable_targets(worker, request, uri or request.forwarding.request_uri, targets)
