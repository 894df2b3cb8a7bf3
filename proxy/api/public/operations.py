"""The policy operations that work on internal objects and bytes.

`sipherd.Request` and `sipherd.Server` convert their arguments and results.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Coroutine, Generator
from typing import Any

import cython

from proxy.api.public.accounts import get_with_settings, with_settings
from proxy.core.async_operations import AsyncOperation
from proxy.core.policy_usage import RECORDED_MISSING_AWAITS, MissingAwaitDetector
from proxy.core.proxy_request import ProxyRequest, create_invite_on_behalf_of_user
from proxy.core.relay_future import RelayFuture
from proxy.core.runner import PolicyRunner, StrOrBytes
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_BAD_REQUEST
from proxy.dialog.encoding.layout import FLAG_USES_MEDIA_RELAY
from proxy.features.auth.authorization import wait_for_user
from proxy.features.auth.sender import start_authentication
from proxy.features.b2bua.other_sites import join_remote_consultation
from proxy.features.b2bua.refer_handler import accept_refer
from proxy.features.gateways.failover import GatewayResult
from proxy.features.home_nodes.forwarding import filter_reachable_bindings
from proxy.features.lookups.sql_query import PolicySqlClient, SqlParameterValue, SqlResult
from proxy.features.media.anchor_options import CallerAndCalleeRelayInterfaces, anchor_request_media
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.redirect.call_forwarding import follow_redirect
from proxy.features.uac.policy_requests import (
    OutgoingRequestParameters,
    OutgoingRequestResult,
    PolicyRequestSender,
    validate_request_spec,
)
from proxy.limits.counters import REGISTERS_ACCEPTED, REGISTERS_REJECTED
from proxy.registrar.lookup import Target
from proxy.registrar.save import RegisterResult
from proxy.script_tables.table import ScriptTable
from proxy.sip.address import Address
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.uri import Uri

if not cython.compiled:

    def known(value: object) -> Generator[Any, Any, Any]:
        """Return `value` from an `await` without suspending."""
        yield from ()
        return value


LOG_LEVELS = ("debug", "info", "warning", "error")


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class DigestAuthAwaitable:
    """The awaitable that `Request.authorize` returns. Awaiting it performs digest authentication
    and gives the user, or None. It is a class because that is faster than a coroutine when no
    database lookup is needed.
    """

    _request: ProxyRequest
    _realm: bytes | None
    _uses_www_authenticate: bool | None
    _requires_matching_user: bool

    def __await__(self) -> Generator[Any, Any, Any]:
        request = self._request
        request.has_unawaited_authorize = False
        outcome = start_authentication(
            request, self._realm, self._uses_www_authenticate, self._requires_matching_user, None, None
        )
        if outcome is None:
            return known(None)
        if isinstance(outcome, User) and (user := get_with_settings(request.worker, outcome)) is not None:
            return known(user)
        return with_settings(request, wait_for_user(outcome)).__await__()


def make_authorization(
    request: ProxyRequest, realm: bytes | None, www: bool | None, check_user: bool
) -> DigestAuthAwaitable:
    """Return the awaitable that authenticates a request. Its result is a `sipherd.User`, or None."""
    request.has_unawaited_authorize = True
    awaitable = DigestAuthAwaitable.__new__(DigestAuthAwaitable)
    awaitable._request = request
    awaitable._realm = realm
    awaitable._uses_www_authenticate = www
    awaitable._requires_matching_user = check_user
    return awaitable


def save_and_respond(request: ProxyRequest) -> None:
    """Store a REGISTER's bindings and send the response (RFC 3261 §10.3)."""
    if request.has_unawaited_authorize or RECORDED_MISSING_AWAITS:
        raise request.make_missing_await_error()
    if request.final_status >= 300:  # the policy has challenged or rejected it, but did not return
        return
    worker = request.worker
    for feature in worker.features.hooks_for_save_registration:
        if feature.save_registration(request):
            return
    result = _store_bindings(request)
    if not result.status:  # the phone will retransmit
        request.drop()
        return
    if result.status >= 300:
        request.rejected_by = REJECTED_BAD_REQUEST
    else:
        for feature in worker.features.hooks_for_delay_register_response:
            if feature.delay_register_response(request, result):
                return
    request.send_response(result.status, result.reason, result.headers, b"")


def save_without_response(request: ProxyRequest) -> bool:
    """Store a REGISTER's bindings, and leave the response to the policy. Return False if they were not stored."""
    if request.has_unawaited_authorize or RECORDED_MISSING_AWAITS:
        raise request.make_missing_await_error()
    if request.worker.features.hooks_for_save_registration:
        raise RuntimeError('save(respond=False) does not work in the storage mode "sql-only"')
    return request.final_status < 300 and 200 <= _store_bindings(request).status < 300


def _store_bindings(request: ProxyRequest) -> RegisterResult:
    """Pass the REGISTER to the registrar, and count the result unless its status is 0, which
    means that no response is to be sent.
    """
    worker = request.worker
    local_address: Address = worker.server_identity.listeners[request.listener]
    result = worker.registrar.save(
        request.message, request.source, local_address.hostport_with_uri_params, worker.wall_ms
    )
    if result.status:
        is_accepted = result.status < 300
        if request.source.flow and is_accepted and worker.open_connection_tables is not None:
            worker.open_connection_tables.mark_flow_as_used_by_registration(request.source.flow)
        worker.counters.add(REGISTERS_ACCEPTED if is_accepted else REGISTERS_REJECTED, 1)
    return result


def follow_if_redirected(
    request: ProxyRequest, outcome: RelayFuture | GatewayResult, max_redirects: int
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


def anchor_unless_redirected(
    request: ProxyRequest,
    caller: str,
    callee: str,
    networks: CallerAndCalleeRelayInterfaces,
    record: bool,
    relay_set: int,
    codecs: Collection[str],
) -> bool:
    """Route the call's media through a media relay. Return False if the call stays without one."""
    # If a call is forwarded after a relay, that relay has decided this.
    is_after_relay = request.fork is not None or request.parallel_forward is not None
    if request.forwarded_by is not None and request.aors_tried_in_redirects is not None and is_after_relay:
        dialog = request._dialog()
        return dialog is not None and dialog.flags & FLAG_USES_MEDIA_RELAY > 0
    return anchor_request_media(request, caller, callee, networks, record, relay_set, codecs)


async def start_transfer(
    request: ProxyRequest,
    cancel_on_hang_up: bool,
    notify: str,
    music: bytes,
    renegotiate: bool,
    headers: Collection[str],
) -> ProxyRequest | None:
    """Accept a REFER. Return the INVITE to the transfer target, or None if there is none to route."""
    transfer = await accept_refer(request, cancel_on_hang_up, notify, music, renegotiate, headers)
    if transfer is None:
        return None
    transferee_address = request.source, request.listener
    call = create_invite_on_behalf_of_user(
        request.worker, transfer.invite_to_target, *transferee_address, transfer.billed_user
    )
    if transfer.billed_user is not None:
        call.forwarding.uri_from_3xx_or_refer = transfer.invite_to_target.request_uri
    await transfer.route_target_invite_through_policy(request, call)
    return None if await join_remote_consultation(call, request.message) else call


# -- with or without a request ----------------------------------------------------------------------


def is_logged(runner: PolicyRunner, level: str) -> bool:
    """Return True if lines of `level` are logged; raise ValueError if it is unknown."""
    if level not in LOG_LEVELS:
        raise ValueError(f"level must be one of {', '.join(LOG_LEVELS)}, not {level}")
    return runner.worker.log.is_level_enabled(level)


def write_log(runner: PolicyRunner, event: str, level: str, fields: dict[str, object]) -> None:
    """Write a log line with `fields` and those that identify the request or job."""
    getattr(runner.worker.log, level)(event, **{**runner.extra_log_fields(), **fields})


def start_sql_query(
    runner: PolicyRunner, statement: str, values: dict[str, SqlParameterValue], timeout: float
) -> Awaitable[SqlResult]:
    """Start a read-only query. Each value in the result carries its SQL type."""
    if PolicySqlClient not in runner.worker.features:
        raise RuntimeError("this node has no databases")
    runner.enforce_async_operation_limit()
    sql_client = runner.worker.features[PolicySqlClient]
    pending = sql_client.start_query(ensure_str(statement), values, timeout)
    return MissingAwaitDetector("sql_query", pending)


def open_table(runner: PolicyRunner, name: str) -> ScriptTable:
    """Return the key-value table [tables.NAME]. Raise ValueError if there is none."""
    try:
        return (
            runner.worker.features[PolicyServices]
            .tables[ensure_str(name)]
            .with_write_hook(runner.ensure_worker_owns_request, runner)
        )
    except KeyError:
        raise ValueError(f"there is no [tables.{ensure_str(name)}]") from None


def start_request(
    runner: PolicyRunner,
    method: str,
    uri: bytes,
    *,
    headers: bytes,
    body: StrOrBytes,
    from_uri: bytes | None,
    to_uri: bytes,
    next_hop: bytes,
    timeout: float,
) -> Awaitable[OutgoingRequestResult]:
    """Send an out-of-dialog request. If `from_uri` is None, it is from this server."""
    sender = b"sip:" + runner.worker.server_identity.default_host if from_uri is None else from_uri
    spec = OutgoingRequestParameters(method, uri, sender, headers, as_bytes(body), to_uri, next_hop)
    validate_request_spec(spec)
    runner.ensure_worker_owns_request()
    # An ACK has its INVITE's ID, and the policy runs again for each of its retransmissions.
    is_ack = getattr(runner, "method", "") == "ACK"
    run_id = PolicyRunner.policy_run_id(runner) if is_ack else runner.policy_run_id()
    request_sender = PolicyRequestSender(runner.worker, spec, b"%d %b" % (runner.operation_count, run_id))
    runner.start_operation_timeout(request_sender, timeout)
    request_sender.send()
    return request_sender


def find_contacts(runner: PolicyRunner, uri: Uri) -> list[Target]:
    """Return the reachable registered contacts of a user, highest q value first."""
    worker = runner.worker
    phones = worker.registrar.lookup_targets(uri, "", worker.wall)
    return filter_reachable_bindings(worker, phones)
