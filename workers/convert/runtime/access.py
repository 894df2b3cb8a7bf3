"""Run-time helpers for authentication, local addresses, lookups and gateways."""

from __future__ import annotations

import re
import urllib.parse
from typing import TYPE_CHECKING, Any

from workers.convert.runtime.values import encode, uri_part

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = True


def select_gateways(
    request: sipherd.Request, name: Any, limit: int = 0, in_uri: bool = False, **options: Any
) -> bool:
    """Implement `ds_select_dst()`: route to a set's first gateway and keep the rest for
    failover.
    """
    try:
        selected = request.select_gateways(name, **options)[: limit or None]
    except ValueError:  # there is no such set
        return False
    if not selected:
        return False
    values = request.values
    if IS_KAMAILIO and limit != 1 and values.get("gateway"):  # an earlier selection follows
        selected += [values["gateway"], *values.get("gateways", ())]
    values["gateways"], values["resource"] = selected, options.get("resource", "")
    return next_gateway(request, in_uri)


def next_turn(request: sipherd.Request, name: str) -> int:
    """Increment the round robin counter of a gateway set and return its previous value. All workers
    share the counter.
    """
    return request.table("round_robin").increment(name) - 1


def is_gateway(request: sipherd.Request, host: str, port: int, gateways: str = "") -> bool:
    """Implement `ds_is_from_list()`, for which a gateway whose URI has no port matches any port."""
    gateway = request.find_gateway(host, 5060, gateways) or request.find_gateway(host, 0, gateways)
    return bool(gateway and (not gateway.uri.port or request.find_gateway(host, port, gateways)))


def next_gateway(request: sipherd.Request, in_uri: bool = False) -> bool:
    """Implement `ds_next_dst()`: fail over to the next gateway; return False if none is left."""
    remaining = request.values.get("gateways")
    gateway = request.values["gateway"] = remaining.pop(0) if remaining else None
    if gateway is None:
        return False
    if not (in_uri and isinstance(request.values.get("destination"), str)):  # else $du stays
        request.values["destination"] = gateway
    if in_uri and IS_KAMAILIO:  # it also replaces the parameters
        request.uri = gateway.uri.replace(user=request.uri.user)
    elif in_uri:
        request.change_uri(host=gateway.uri.host, port=gateway.uri.port)
    return True


def do_routing(request: sipherd.Request, routes: sipherd.Routes, **options: Any) -> bool:
    """Implement `do_routing()`: route to a rule's first gateway and keep the rest for failover."""
    request.values["gateways"] = request.select_gateways(routes, **options)
    request.values["dialled_uri"] = request.uri
    return use_next_gateway(request)


def use_next_gateway(request: sipherd.Request, keeps_params: bool = True) -> bool:
    """Implement `use_next_gw()` and `next_gw()`: put the next gateway into the Request-URI. That
    gateway's strip and prefix are applied to the originally dialled number, not to the number sent
    to the previous gateway.
    """
    dialled = request.values.setdefault("dialled_uri", request.uri)
    if not next_gateway(request, in_uri=True):
        return False
    gateway = request.values["gateway"]
    uri = gateway.uri.replace(user=gateway.prefix + dialled.user[gateway.strip :])
    params = keeps_params and uri_part(str(dialled), "params")
    request.uri = f"{uri};{params}" if params else uri
    return True


def mark_gateway_down(request: sipherd.Request) -> bool:
    """Implement `ds_mark_dst()` for the selected gateway; return False if there is none."""
    if gateway := request.values.get("gateway"):
        request.mark_down(gateway)
    return gateway is not None


def is_myself(request: sipherd.Request, text: str) -> bool:
    """Implement `is_myself()`: return True if a URI or host name refers to this server."""
    try:
        uri = text if re.match("sips?:", text, re.I) else f"sip:{text}"
        return request.is_local_host(text) or request.is_local(uri)
    except ValueError:
        return False


def auth_error(request: sipherd.Request) -> int:
    """Return the negative script return code that describes why authentication failed. An unknown
    user gets the code for a wrong password.
    """
    no_credentials, other_error = (-5, -1) if IS_KAMAILIO else (-4, -5)
    if request.values.get("user"):  # the password was right, but check_identity() has failed
        return -8
    return {"": no_credentials, "password": -2}.get(request.refused_by, other_error)


def check_identity(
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


def checked(request: sipherd.Server, result: Any) -> Any:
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


def http_url(text: str) -> str:
    """Return a URL with curl's default scheme, and with blanks and non-ASCII text escaped."""
    url = re.sub("[^!-~]+", lambda match: urllib.parse.quote(encode(match[0])), text)
    return url if re.match(r"\w+://", url) else f"http://{url}"
