"""Gateway settings and dialog IDs for channel quota tests."""

from __future__ import annotations

from workers.settings.gateways import GatewaySetSettings

LOCAL_NODE = 7
MEMBERS = {"north": {"uri": "sip:192.0.2.50", "calls": 30}, "south": {"uri": "sip:192.0.2.51"}}
SETS = {"carriers": GatewaySetSettings.model_validate({"members": MEMBERS})}


def did(number: int, node: int = LOCAL_NODE) -> bytes:
    """Return the dialog ID of a call that `node` set up."""
    return number.to_bytes(12, "little") + node.to_bytes(2, "little") + bytes(2)
