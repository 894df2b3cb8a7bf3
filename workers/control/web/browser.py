"""Protects the browsers that use the console: cookie attributes, the origin check, and security headers."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from workers.control.web.exchange import TEXT_PLAIN, Rejection, WebResponse
from workers.control.web.incoming import IncomingRequest

_SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; "
        "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    ),
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}
# Browsers read a backslash as a slash and skip white space, so either could make a path name another host.
_LOCAL_PATH: Final = re.compile(r"/(?!/|log(in|out)\b)[!-\[\]-~]*")
_PORT: Final = re.compile(r":([0-9]{1,5})$")


def add_security_headers(response: WebResponse) -> WebResponse:
    """Return the response with each security header that it does not set itself."""
    present = {name.lower() for name, _ in response.headers}
    missing = (header for header in _SECURITY_HEADERS.items() if header[0].lower() not in present)
    return response._replace(headers=(*response.headers, *missing))


def check_origin(request: IncomingRequest) -> None:
    """Raise a 403 if a page of another origin has sent the request."""
    origin, site = request.headers.get("origin"), request.headers.get("sec-fetch-site")
    if site is not None:  # unlike Host, a reverse proxy leaves this header as it is
        is_own = site == "same-origin"
    else:
        is_own = origin is None or origin.partition("://")[2] == (request.headers.get("host") or None)
    if not is_own:
        raise Rejection(HTTPStatus.FORBIDDEN, "Changes are accepted only from this server's own console.")


def to_local_path(target: str) -> str:
    """Return `target` if a login may lead there, and otherwise the path of the front page."""
    return target if _LOCAL_PATH.fullmatch(target) else "/"


def redirect(location: str, *headers: tuple[str, str]) -> WebResponse:
    """Return a response that makes the browser GET `location`."""
    return WebResponse(HTTPStatus.SEE_OTHER, b"", TEXT_PLAIN, (("Location", location), *headers))


def read_cookie(request: IncomingRequest, purpose: str) -> str:
    """Return the value that `build_cookie` has set; empty if there is none."""
    return request.get_cookie(_name_cookie(request, purpose))


def build_cookie(request: IncomingRequest, purpose: str, value: str, lifetime_s: int) -> tuple[str, str]:
    """Return a Set-Cookie header. A lifetime of 0 deletes the cookie."""
    # With SameSite=Strict, a link from a ticket would lead to the login page.
    cookie = f"{_name_cookie(request, purpose)}={value}; Max-Age={lifetime_s}; Path=/; HttpOnly; SameSite=Lax"
    return "Set-Cookie", f"{cookie}; Secure" if _is_https(request) else cookie


def _name_cookie(request: IncomingRequest, purpose: str) -> str:
    """Return a name with the port in the URL, because ssh tunnels to two servers would otherwise share one cookie."""
    port = _PORT.search(request.headers.get("host", ""))
    return f"sipherd_{purpose}_{port[1]}" if port else f"sipherd_{purpose}"


def _is_https(request: IncomingRequest) -> bool:
    """Return True if the browser uses HTTPS, perhaps to a proxy. A client that lies only loses its own cookie."""
    headers = request.headers
    return (
        request.is_tls
        or headers.get("origin", "").startswith("https:")
        or headers.get("x-forwarded-proto", "").lower().startswith("https")
        or "proto=https" in headers.get("forwarded", "").lower().replace('"', "")
    )
