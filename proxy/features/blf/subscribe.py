"""BLF and presence subscriptions (RFC 6665, RFC 4235, RFC 3856), which `request.accept_subscription()` handles."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.dialog.billing.rejection_sources import REJECTED_BY_OVERLOAD_CONTROL
from proxy.dialog.feature_state.trunk import Trunk
from proxy.dialog.legs.nat import caller_nat_address
from proxy.dialog.legs.route_set import extract_route_set_to_caller, remote_target
from proxy.errors import LockTimeout, TableFull
from proxy.features.access.actor import may
from proxy.features.access.permissions import Action
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.auth.user_lookup import UserLookup, resolve_alias
from proxy.limits import causes
from proxy.limits.bounds import MAX_BLF_WATCHERS_PER_USER, MAX_WATCHED_USERS
from proxy.limits.counters import SUBSCRIPTIONS_REFUSED
from proxy.registrar.binding import Binding
from proxy.registrar.lookup import has_live_binding
from proxy.sip.address import Address
from proxy.sip.header_ids import EVENT, EXPIRES
from proxy.sip.message import Message
from proxy.sip.uri import aor_key, parse_uri, unescape_user
from proxy.subscriptions import subscriptions as subscription_fields
from proxy.subscriptions.subscriptions import Subscriptions, parse_event_package, subscription_id
from proxy.subscriptions.user_calls import extract_host

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

_MAX_EXPIRES_S: Final = 3_600  # also the default without Expires (RFC 4235 §3.4)


async def handle_blf_subscribe(request: ProxyRequest, allow_anyone: bool) -> bool:
    """Handle a SUBSCRIBE for a local user's state; return False for any other request.

    An in-dialog SUBSCRIBE is not challenged. It is accepted only with the tags of an existing
    subscription, which only the subscriber knows.
    """
    message, tracker = request.message, request.worker.dialog_tracker
    if tracker is None or not _is_blf_subscribe(request):
        return False
    subscriptions: Subscriptions = tracker.subscriptions
    if not message.to_tag and needs_authentication(request) and await authenticate(request) is None:
        return True
    domains, wall = request.worker.registrar.rules.domains, request.worker.wall
    watched_uri = parse_uri(message.to_uri)
    # A refresh is addressed to our Contact, so only To has the domain.
    domain = domains.local_domain_for_host(watched_uri.host) or domains.local_domain_for_host(request.uri.host) or b""
    aor, instance = aor_key(request.uri, domain), subscription_id(message.call_id, message.from_tag)
    existing = subscriptions.find_subscription(aor, instance)
    if existing is None:
        aor = await _resolve_watched_aor(request, aor) or b""
        existing = subscriptions.find_subscription(aor, instance) if aor else None
    if message.to_tag:
        is_known = existing is not None and _matches_subscription(message, existing, wall)
        is_admitted = existing is not None and subscription_fields.ADMITTED_FIELD in existing.optional_fields
        status = 0 if is_known and is_admitted else 481
    elif not allow_anyone and not may(request, Action.MONITOR, aor or domain):
        status = 403
    else:
        status = 0 if aor else 404
    if status:
        request.failure_cause = causes.FORBIDDEN_TARGET if status == 403 else causes.UNKNOWN_USER
        request.reply(status)
        return True
    seconds, trunk = requested_expires(message), request.forwarding.find_sender_trunk()
    if existing is None or message.cseq > existing.cseq:  # otherwise a retransmission
        watcher = _build_subscription(request, existing, wall + seconds, trunk)
        try:
            _store_subscription(request, subscriptions, aor, watcher, existing is None)
        except (TableFull, LockTimeout) as error:
            _reject_subscription(request, aor, error)
            return True
    local_hostport = request.worker.server_identity.contact_address(request.listener, trunk.our_name)
    contact = b"Contact: <sip:%b@%b>\r\n" % (request.uri.user, local_hostport)
    request.reply(200, headers=b"Expires: %d\r\n" % seconds + contact)
    return True


def _store_subscription(
    request: ProxyRequest, subscriptions: Subscriptions, aor: bytes, watcher: Binding, is_new: bool
) -> None:
    """Store a subscription; a new one replaces the same phone's previous subscription."""
    now_ms = request.worker.wall_ms
    if (
        is_new
        and watcher.optional_fields[subscription_fields.WATCHER_AOR_FIELD]
        in subscriptions.watchers_at_subscription_limit
    ):
        raise TableFull(f"the subscriber has reached the limit of {MAX_WATCHED_USERS} subscriptions")
    for old in subscriptions.find_by_contact(aor, watcher.contact) if is_new else ():
        if _is_duplicate_subscription(old, watcher):
            subscriptions.terminate_silently(aor, old.instance, now_ms)
    if not subscriptions.save_subscription(aor, watcher, now_ms):
        raise TableFull(f"the user has reached the limit of {MAX_BLF_WATCHERS_PER_USER} watchers")


def _reject_subscription(request: ProxyRequest, aor: bytes, error: Exception) -> None:
    """Reject a SUBSCRIBE with 503 because it cannot be stored."""
    request.worker.counters.add(SUBSCRIPTIONS_REFUSED, 1)
    watcher, source = request.message.from_uri, request.source.host
    request.worker.log.warning("subscription rejected", watched=aor, watcher=watcher, source=source, reason=error)
    request.rejected_by = REJECTED_BY_OVERLOAD_CONTROL
    request.reply(503, headers=b"Retry-After: 60\r\n")


async def _resolve_watched_aor(request: ProxyRequest, aor: bytes) -> bytes | None:
    """Resolve a watched AoR, which may be an alias; return None if the user does not exist.

    A user is assumed to exist if registered, or if the database cannot be queried.
    """
    worker = request.worker
    users, domains = worker.features.get(UserLookup), worker.registrar.rules.domains
    if users is None or has_live_binding(worker.registrar.location_table, aor, worker.wall):
        return aor
    uri = parse_uri(b"sip:" + aor)
    user = await resolve_alias(users, uri)
    if user is not None:
        return domains.aor_key_for_uri(parse_uri(user))
    auth = worker.features.get(Authentication)
    if auth is None:
        return aor
    realm = auth.realm_for_uri(request, uri)
    domain = auth.subscriber_domain_for_uri(request, uri, realm)
    cached_result = await users.lookup(auth.build_subscriber_query(unescape_user(uri.user), realm, domain))
    return aor if cached_result is None or cached_result.lookup_status == RESULT_FOUND else None


def _is_duplicate_subscription(old: Binding, new: Binding) -> bool:
    """Return True if a new subscription duplicates an old one, as after a phone reboot.

    Subscriptions to a user and to an alias of that user are no duplicates, because they belong to
    different BLF buttons of the phone.
    """
    return (
        old.is_live(new.allowed_methods_mask)
        and extract_host(old.received) == extract_host(new.received)
        and old.optional_fields.get(subscription_fields.EVENT_FIELD)
        == new.optional_fields[subscription_fields.EVENT_FIELD]
        and old.optional_fields.get(subscription_fields.WATCHER_URI_FIELD)
        == new.optional_fields[subscription_fields.WATCHER_URI_FIELD]
        and _watched_user_part(old) == _watched_user_part(new)
    )


def _watched_user_part(subscription: Binding) -> bytes:
    """Return the user or alias that a subscription was addressed to, without the domain."""
    uri = subscription.optional_fields.get(subscription_fields.WATCHED_URI_FIELD, b"")
    return unescape_user(uri.partition(b":")[2].partition(b"@")[0])


def _is_blf_subscribe(request: ProxyRequest) -> bool:
    """Return True for a dialog or presence SUBSCRIBE that is addressed to a local user."""
    return (
        request.method == "SUBSCRIBE"
        and event_package(request.message) in (subscription_fields.DIALOG_PACKAGE, subscription_fields.PRESENCE_PACKAGE)
        and not (request.came_by_our_route or request.has_route)
        and request.is_for_us
        and len(request.uri.user) > 0
    )


def event_package(message: Message) -> bytes:
    """Return the event package name from the Event header."""
    return parse_event_package(message.header(EVENT) or b"")


def _matches_subscription(message: Message, existing: Binding, now: int) -> bool:
    """Return True if a SUBSCRIBE belongs to the stored subscription `existing`, and either that
    subscription is still live or the SUBSCRIBE is a retransmission.
    """
    is_retransmission = message.cseq <= existing.cseq
    return existing.optional_fields.get(subscription_fields.LOCAL_TAG_FIELD) == message.to_tag and (
        is_retransmission or existing.is_live(now)
    )


def requested_expires(message: Message) -> int:
    """Return the request's Expires in seconds, capped at `_MAX_EXPIRES_S`; 0 means unsubscribe."""
    expires_text = (message.header(EXPIRES) or b"").strip()
    return min(int(expires_text[:10]), _MAX_EXPIRES_S) if expires_text.isdigit() else _MAX_EXPIRES_S


def _find_watcher_aor(request: ProxyRequest, existing: Binding | None) -> bytes:
    """Return the authenticated user of a subscription, or else the one in its From."""
    stored = None if existing is None else existing.optional_fields.get(subscription_fields.WATCHER_AOR_FIELD)
    claimed = request.worker.registrar.rules.domains.aor_key_for_uri(parse_uri(request.message.from_uri))
    return request.forwarding.authenticated_caller or stored or claimed


def _build_subscription(request: ProxyRequest, existing: Binding | None, expires: int, trunk: Trunk) -> Binding:
    """Build the stored subscription record from a SUBSCRIBE."""
    message, worker = request.message, request.worker
    listener: Address = worker.server_identity.listeners[request.listener]
    watcher = Binding(remote_target(message), message.call_id, message.cseq)
    watcher.instance = subscription_id(message.call_id, message.from_tag)
    watcher.received = caller_nat_address(message, request.source)
    watcher.path = extract_route_set_to_caller(message)
    if existing is not None and message.to_tag:
        # the route set does not change within a dialog (RFC 3261 §12.2)
        watcher.path = existing.path
        if not watcher.contact:
            watcher.contact, watcher.received = existing.contact, existing.received
    watcher.socket = listener.hostport_with_uri_params
    watcher.expires_at = expires
    watcher.allowed_methods_mask = worker.wall if existing is None else existing.allowed_methods_mask
    watcher.optional_fields = {
        subscription_fields.EVENT_FIELD: message.header(EVENT) or b"dialog",
        subscription_fields.LOCAL_TAG_FIELD: message.to_tag or worker.branch_and_route_signer.local_to_tag(message),
        subscription_fields.WATCHED_URI_FIELD: message.to_uri,
        subscription_fields.WATCHER_URI_FIELD: message.from_uri,
        subscription_fields.ADMITTED_FIELD: b"1",
        subscription_fields.WATCHER_AOR_FIELD: _find_watcher_aor(request, existing),
    }
    if any(trunk):
        watcher.optional_fields[subscription_fields.TRUNK_FIELD] = trunk.encode()
        watcher.optional_fields[subscription_fields.TRUNK_HOST_FIELD] = request.source.host
    return watcher
