"""Run-time helpers for authentication, local addresses and lookups."""

from __future__ import annotations

import re
import time
import types
import urllib.parse
from typing import TYPE_CHECKING, Any

from sipherd.converter.runtime.values import encode

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = True


def is_myself(request: sipherd.Request, text: str, accepts_uri: bool = True) -> bool:
    """Implement `is_myself()`: return True if a URI or host name refers to this server."""
    try:
        if re.match("sips?:", text, re.I):
            return accepts_uri and request.is_local(text)
        return request.is_local_host(text) or request.is_local(f"sip:{text}")
    except ValueError:
        return False


def pike_check(
    request: sipherd.Request, request_count_table: Any, limit: int, interval_s: int
) -> bool:
    """Implement `pike_check_req()`: count the request in the table `request_count_table`, and
    return False if its source has sent `limit` requests in this or the previous interval of
    `interval_s`.
    """
    host, interval = request.source.host, int(time.time() // interval_s)
    current = request_count_table.increment(f"{host} {interval}")
    return bool(max(current, request_count_table.get(f"{host} {interval - 1}") or 0) < limit)


def auth_failure_code(request: sipherd.Request) -> int:
    """Return the negative script return code that describes why authentication failed. An unknown
    user gets the code for a wrong password.
    """
    no_credentials, other_error = (-5, -1) if IS_KAMAILIO else (-4, -5)
    if request.values.get(
        "user"
    ):  # the password was right, but check_from_matches_user() has failed
        return -8
    return {"": no_credentials, "password": -2}.get(request.refused_by, other_error)


def check_from_matches_user(
    request: sipherd.Request, user: sipherd.User | None, flags: int, use_domain: bool = False
) -> sipherd.User | None:
    """Implement the flags of `auth_check()`. Return the authenticated `user` if From names that
    user; otherwise challenge the request and return None. For REGISTER and PUBLISH, To must match
    too, and for PUBLISH also the Request-URI.
    """
    if user is None or request.transferred_by:
        return user
    uris = [request.received.from_uri]
    if request.method in ("REGISTER", "PUBLISH"):
        uris += [request.received.to_uri, *[request.uri] * (request.method == "PUBLISH")]
    elif flags & 2 and request.method in ("INVITE", "BYE", "PRACK", "UPDATE", "MESSAGE"):
        return user
    if all(uri.user == user.name and (uri.host == uris[0].host or not use_domain) for uri in uris):
        return user
    request.challenge(user.realm)
    return None


def consume_credentials(request: sipherd.Request) -> None:
    """Implement `consume_credentials()`. Credentials for other realms stay."""
    user = request.values.get("user")
    if not user:
        return
    for name in ("Authorization", "Proxy-Authorization"):
        lines = request.headers.get_all(name)
        del request.headers[name]
        for line in lines:
            if f'realm="{user.realm}"' not in line:
                request.headers.append(name, line)


def is_known_method(method: str, *extensions: str) -> bool:
    """Return True if `method`, ignoring case, is a standard SIP method or one of `extensions`."""
    standard = (
        "INVITE|ACK|CANCEL|BYE|REGISTER|OPTIONS|MESSAGE|SUBSCRIBE|NOTIFY|PUBLISH|UPDATE|INFO"
        "|REFER|PRACK"
    )
    return bool(re.fullmatch(standard, method.upper())) or method.upper() in extensions


def run_sql_with_unquoted_variables(request: sipherd.Server, start_statement: Any) -> Any:
    """Call `start_statement`, which starts an SQL statement with unquoted variables, and return its
    awaitable result. An empty variable makes the statement fail, as in the original. Other text
    that is not a number raises ValueError, so that it cannot pass a blocklist, except for a BYE.
    """
    try:
        return start_statement()
    except (SyntaxError, ValueError) as error:
        if isinstance(error, ValueError) and getattr(request, "method", "") != "BYE":
            raise
        request.log(f"an SQL statement is skipped: {error}", level="warning")
        return as_awaitable(sipherd.SqlResult(failure=str(error)))


@types.coroutine
def as_awaitable(value: Any) -> Any:
    """Return an object that gives `value` when awaited. Unlike a coroutine, it may be discarded."""
    yield from ()
    return value


def raise_if_query_hit_limit(request: sipherd.Server, result: Any) -> Any:
    """Return the result of an SQL statement or HTTP request, or raise RuntimeError if it hit a
    limit that only sipherd has: result size, number of lookups or SQL timeout. The SIP request then
    gets 500, because treating the failure as "not found" could let it pass a blocklist. A BYE
    continues, so that its call ends.
    """
    limits = ["the answer is too large", "too many"]
    if not isinstance(result, sipherd.HttpResult):  # HTTP has the original's timeout
        limits.append("no answer in time")
    if result.failure.startswith(tuple(limits)) and getattr(request, "method", "") != "BYE":
        raise RuntimeError(f"a lookup has failed: {result.failure}")
    return result


def normalize_http_url(text: str) -> str:
    """Return a URL with curl's default scheme, and with blanks and non-ASCII text escaped."""
    url = re.sub("[^!-~]+", lambda match: urllib.parse.quote(encode(match[0])), text)
    return url if re.match(r"\w+://", url) else f"http://{url}"
