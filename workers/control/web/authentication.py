"""Identifies the sender of an HTTP request by password, by token, or as a local system user."""

from __future__ import annotations

import asyncio
import base64
import hmac
import time
from collections import Counter
from collections.abc import Hashable
from http import HTTPStatus
from typing import Final

from proxy.limits.source_keys import parse_source_key
from workers.control.operators import Operator, find_user_name
from workers.control.web.exchange import Rejection
from workers.control.web.incoming import IncomingRequest
from workers.control.web.throttle import WINDOW_S, GuessThrottle
from workers.runtime.child import ChildProcessContext
from workers.settings.control import ManagementAccount
from workers.system.socket_owner import find_peer_uid, is_operator

AUTH_FAILURE_DELAY_S: Final = 1.0  # delay after a wrong password or token
# concurrent delays per source; at this limit its credentials are not checked
MAX_AUTH_DELAYS_PER_SOURCE: Final = 8
_BASIC_CHALLENGE: Final = 'Basic realm="sipherd"'
_BEARER_CHALLENGE: Final = 'Bearer realm="sipherd"'
_FORWARDING_HEADERS: Final = ("forwarded", "x-forwarded-for")
_MAX_LOGGED_NAME: Final = 64


class Authenticator:
    """Checks credentials against the current accounts. A failed check raises `Rejection`."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._context = process_context
        self._throttle = GuessThrottle()
        self._delays_by_client: Counter[Hashable] = Counter()

    async def check_basic(self, request: IncomingRequest) -> ManagementAccount:
        """Return the account whose name and password are in the Authorization header."""
        if not (authorization := request.headers.get("authorization")):
            raise Rejection(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=_BASIC_CHALLENGE)
        account = await self.check_password(request, *_parse_basic(authorization))
        if account is None:
            raise Rejection(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=_BASIC_CHALLENGE)
        return account

    async def check_password(
        self, request: IncomingRequest, name: str, password: str, browser: str = ""
    ) -> ManagementAccount | None:
        """Return the account with this name and password, or None after a delay. Raise a 429 after too many guesses.

        `browser` identifies a browser that has logged in to this account before. Its guesses are counted apart from
        those of its source address, which an office or a reverse proxy may share with a guesser.
        """
        client = browser or _find_source_key(request)
        self._check_delays(client)
        if not self._throttle.may_try(client, name, time.monotonic()):
            self._log_failure(request, name, "too many wrong passwords")
            reason = f"Too many wrong passwords. Try again in {WINDOW_S // 60} minutes."
            raise Rejection(HTTPStatus.TOO_MANY_REQUESTS, reason, Retry_After=str(WINDOW_S))
        account = self._context.config.control.find_password_account(name)
        if account is not None and hmac.compare_digest(password.encode(), account.password.encode()):
            return account
        self._throttle.record_failure(client, name, password, time.monotonic())
        await self._delay_failure(request, client, name)
        return None

    async def check_token(self, request: IncomingRequest) -> ManagementAccount:
        """Return the account whose bearer token is in the Authorization header."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            reason = "Send [control] api_token in the header Authorization: Bearer TOKEN."
            raise Rejection(HTTPStatus.UNAUTHORIZED, reason, WWW_Authenticate=_BEARER_CHALLENGE)
        client = _find_source_key(request)
        self._check_delays(client)
        for account in self._context.config.control.all_accounts:
            if account.token and hmac.compare_digest(token.strip().encode(), account.token.encode()):
                return account
        await self._delay_failure(request, client, "")
        raise Rejection(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=_BEARER_CHALLENGE)

    def identify_local_user(self, request: IncomingRequest, interface: str) -> Operator:
        """Return the system user who owns the client's socket, if that user may also use the control socket."""
        if any(name in request.headers for name in _FORWARDING_HEADERS):  # the proxy's user is not the sender
            raise Rejection(HTTPStatus.FORBIDDEN, "A request through a reverse proxy needs [control] accounts.")
        uid = find_peer_uid(request.connection)
        name = "unknown" if uid is None else find_user_name(uid)
        if uid is None or not is_operator(uid):
            self._log_failure(request, name, "not in the server's group")
            remedy = "add it to the server's group, or define [control] accounts"
            hint = "For the console, `sudo sipherd console` prints a link that logs you in."
            raise Rejection(
                HTTPStatus.FORBIDDEN, f"The system user {name} may not manage this server: {remedy}. {hint}"
            )
        return Operator(name, request.source, interface)

    def _check_delays(self, client: Hashable) -> None:
        if self._delays_by_client[client] >= MAX_AUTH_DELAYS_PER_SOURCE:
            raise Rejection(HTTPStatus.TOO_MANY_REQUESTS, Retry_After="1")

    async def _delay_failure(self, request: IncomingRequest, client: Hashable, name: str) -> None:
        """Log wrong credentials, and delay the response. The connection is the first to be closed at the limit."""
        self._log_failure(request, name, "wrong password")
        self._delays_by_client[client] += 1
        request.evict_first()
        # The timer outlives the connection, which the client could get evicted by opening others.
        asyncio.get_running_loop().call_later(AUTH_FAILURE_DELAY_S, self._end_delay, client)
        await asyncio.sleep(AUTH_FAILURE_DELAY_S)

    def _end_delay(self, client: Hashable) -> None:
        self._delays_by_client[client] -= 1
        if not self._delays_by_client[client]:
            del self._delays_by_client[client]

    def _log_failure(self, request: IncomingRequest, name: str, reason: str) -> None:
        self._context.log.warning("login refused", source=request.source, user=name[:_MAX_LOGGED_NAME], reason=reason)


def _find_source_key(request: IncomingRequest) -> int:
    return parse_source_key(request.source) if request.source else 0


def _parse_basic(authorization: str) -> tuple[str, str]:
    """Return the name and the password in a Basic Authorization header; both empty if it is something else."""
    scheme, _, credentials = authorization.partition(" ")
    try:
        decoded = base64.b64decode(credentials) if scheme.lower() == "basic" else b""  # a token must not be logged
    except ValueError:
        return "", ""
    name, _, password = decoded.decode("utf-8", "replace").partition(":")
    return name, password
