"""Logs staff in to the console and out of it, and identifies the sender of each of its requests."""

from __future__ import annotations

import hmac
import secrets
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, NamedTuple

import orjson

from workers.control.operators import CONSOLE_INTERFACE, Operator
from workers.control.web.authentication import Authenticator
from workers.control.web.browser import build_cookie, read_cookie
from workers.control.web.exchange import Rejection
from workers.control.web.incoming import IncomingRequest
from workers.control.web.sessions import SESSION_LIFETIME_S, Login, LoginStore
from workers.runtime.child import ChildProcessContext
from workers.settings.control import ManagementAccount
from workers.tables.runtime_dir import SESSIONS_DIRECTORY

_SESSION_COOKIE: Final = "session"
# A random ID, to which the login form's CSRF token is bound. After a login, a dot and a signature follow it.
_BROWSER_COOKIE: Final = "browser"
_BROWSER_COOKIE_LIFETIME_S: Final = 365 * 86_400

Header = tuple[str, str]


class Visitor(NamedTuple):
    """The sender of a console request, and the CSRF token that its forms must carry."""

    operator: Operator
    csrf_token: str


class Logins:
    """The ways into the console: a session, HTTP Basic, or a local system user while there are no accounts."""

    def __init__(
        self, context: ChildProcessContext, authenticator: Authenticator, clock: Callable[[], float] = time.time
    ) -> None:
        self._context = context
        self._authenticator = authenticator
        self.store = LoginStore(context.config.node.runtime_dir / SESSIONS_DIRECTORY, self._is_current, clock)

    async def identify(self, request: IncomingRequest) -> Visitor | None:
        """Return the sender; None if it must log in. Raise `Rejection` for wrong credentials or a foreign user."""
        if visitor := self.find_session(request):
            return visitor
        if not self._context.config.control.needs_password:
            operator = self._authenticator.identify_local_user(request, CONSOLE_INTERFACE)
            return Visitor(operator, self._sign("system user's form", operator.name))
        if "authorization" not in request.headers:
            return None
        account = await self._authenticator.check_basic(request)
        operator = Operator.from_account(account, request.source, CONSOLE_INTERFACE)
        return Visitor(operator, self._sign("account's form", self._mark_password(account)))

    def find_session(self, request: IncomingRequest) -> Visitor | None:
        """Return the owner of the request's session, with the account's present access; None if there is none."""
        token = read_cookie(request, _SESSION_COOKIE)
        login = self.store.find("session", token)
        return login and Visitor(self._to_operator(login, request), self._sign("session's form", token))

    def prepare_login_form(self, request: IncomingRequest) -> tuple[str, tuple[Header, ...]]:
        """Return the login form's CSRF token, and the cookie that it is bound to unless the browser has that."""
        if browser := self._read_browser_id(request):
            return self._sign("login form", browser), ()
        browser = secrets.token_urlsafe(16)
        cookie = build_cookie(request, _BROWSER_COOKIE, browser, _BROWSER_COOKIE_LIFETIME_S)
        return self._sign("login form", browser), (cookie,)

    async def log_in_by_password(self, request: IncomingRequest, name: str, password: str) -> list[Header] | None:
        """Start a session and return its cookies; None if the password is wrong. Raise a 429 for a guesser."""
        browser = self._read_browser_id(request)
        proof = self._sign_browser(browser, self._context.config.control.find_password_account(name))
        is_known = is_same_token(read_cookie(request, _BROWSER_COOKIE), proof)
        account = await self._authenticator.check_password(request, name, password, browser if is_known else "")
        if account is None:
            return None
        return [
            self._start_session(request, Login(name, self._mark_password(account)), "password"),
            build_cookie(request, _BROWSER_COOKIE, proof, _BROWSER_COOKIE_LIFETIME_S),
        ]

    def log_in_by_link(self, request: IncomingRequest, token: str) -> Header | None:
        """Use up a link's token, start a session and return its cookie; None if the token is invalid."""
        login = self.store.revoke("link", token)
        return login and self._start_session(request, login, "link")

    def log_out(self, request: IncomingRequest) -> Header:
        """End the request's session, if it has one, and return the header that deletes its cookie."""
        if login := self.store.revoke("session", read_cookie(request, _SESSION_COOKIE)):
            self._to_operator(login, request).audit(self._context.log, "logout", "OK")
        return build_cookie(request, _SESSION_COOKIE, "", 0)

    def _start_session(self, request: IncomingRequest, login: Login, method: str) -> Header:
        try:
            self.store.revoke("session", read_cookie(request, _SESSION_COOKIE))
            token = self.store.issue("session", login)
        except OSError as error:
            self._context.log.error("cannot store the session", reason=error.strerror)
            reason = f"The server cannot store your session: {error.strerror}."
            raise Rejection(HTTPStatus.SERVICE_UNAVAILABLE, reason) from None
        self._to_operator(login, request).audit(self._context.log, "login", "OK", {"method": method})
        return build_cookie(request, _SESSION_COOKIE, token, SESSION_LIFETIME_S)

    def _to_operator(self, login: Login, request: IncomingRequest) -> Operator:
        if not login.password_mark:
            return Operator(login.name, request.source, CONSOLE_INTERFACE, sudo_user=login.sudo_user)
        account = self._context.config.control.find_password_account(login.name)
        assert account is not None, "the store returns only current logins"
        return Operator.from_account(account, request.source, CONSOLE_INTERFACE)

    def _is_current(self, login: Login) -> bool:
        account = self._context.config.control.find_password_account(login.name)
        return not login.password_mark or (account is not None and login.password_mark == self._mark_password(account))

    def _read_browser_id(self, request: IncomingRequest) -> str:
        browser = read_cookie(request, _BROWSER_COOKIE).partition(".")[0]
        return browser if browser.replace("-", "").replace("_", "").isalnum() else ""

    def _sign_browser(self, browser: str, account: ManagementAccount | None) -> str:
        """Return the cookie of a browser that knows the account's password."""
        return f"{browser}.{self._sign('known browser', browser, self._mark_password(account) if account else '')}"

    def _mark_password(self, account: ManagementAccount) -> str:
        return self._sign("password", account.name, account.password)

    def _sign(self, purpose: str, *values: str) -> str:
        return hmac.new(self._context.secret, orjson.dumps(["console", purpose, *values]), "sha256").hexdigest()


def is_same_token(received: str, expected: str) -> bool:
    """Compare two tokens in constant time."""
    return hmac.compare_digest(received.encode(), expected.encode())
