"""Run-time helpers for authentication, local addresses and gateways."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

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
        request.values["gateways"] = request.select_gateways(name, **options)[: limit or None]
    except ValueError:  # there is no such set
        return False
    request.values["resource"] = options.get("resource", "")
    return next_gateway(request, in_uri)


def is_gateway(request: sipherd.Request, host: str, port: int, gateways: str = "") -> bool:
    """ds_is_from_list(): in Kamailio, a gateway whose URI has no port matches any port."""
    found = request.find_gateway(host, None, gateways)
    return bool(found and (not found.uri.port or request.find_gateway(host, port, gateways)))


def next_gateway(request: sipherd.Request, in_uri: bool = False) -> bool:
    """Implement `ds_next_dst()`: fail over to the next gateway; return False if none is left."""
    if not request.values.get("gateways"):
        return False
    gateway = request.values["gateways"].pop(0)
    request.values["destination"] = request.values["gateway"] = gateway
    if in_uri and IS_KAMAILIO:  # it also replaces the parameters
        request.uri = gateway.uri.replace(user=request.uri.user)
    elif in_uri:
        request.change_uri(host=gateway.uri.host, port=gateway.uri.port)
    return True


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
    codes = {"": no_credentials, "password": -2, "other user": -8}
    return codes.get(request.refused_by, other_error)
