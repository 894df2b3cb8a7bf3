"""A caller that withholds its number, but writes it wherever a user agent can."""

from __future__ import annotations

import re
from collections.abc import Callable
from unittest.mock import patch

from tests.support.features.toll_fraud_agents import Agent, Call


def _converse(call: Call, answered: Call) -> None:
    for method in ("INVITE", "UPDATE", "INFO"):
        assert (call.send(method), answered.send(method)) == (200, 200)
    assert call.send("BYE") == 200


def find_leaks(
    caller: Agent, number: str, callee: Agent, identifier: str, converse: Callable[[Call, Call], None] = _converse
) -> list[bytes]:
    """Hold a whole call, and return the lines with the caller's number that `callee` has received.

    `identifier` is "tag" or "Call-ID", and gets the number too.
    """
    uri = caller.aor if caller.credentials else f"sip:{number}@carrier.example"
    names = f"P-Asserted-Identity: <{uri}>\r\nX-Line: {number}\r\nContent-Length".encode()
    sdp = caller.sdp.replace("o=-", f"o={number}").replace("s=-", f"s={number}\r\np={number}")
    send = caller._send_callback
    callee.received.clear()
    callee.calls.clear()
    with patch.multiple(
        caller,
        sdp=f"{sdp}a=ssrc:1 cname:{uri}\r\n",
        contact=f"sip:{number}@{caller.hostport}",
        _send_callback=lambda agent, data: send(agent, data.replace(b"Content-Length", names, 1)),
    ):
        call = caller.new_leg(callee.aor, "")
        call.from_header = call.from_header.replace(caller.aor, uri)
        if identifier == "tag":
            call.from_header = call.from_header.replace(";tag=", f";tag={number}")
        else:
            call.call_id = number + call.call_id
        if call.send("INVITE", "Privacy: id") == 200 and callee.calls:
            converse(call, callee.calls[-1])
    return re.findall(b".*%b.*" % number[1:].encode(), b"".join(message.data for message in callee.received))
