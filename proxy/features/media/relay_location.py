"""Which machine has a call's session. In a cluster, a relay's loopback address means another relay on each node."""

from __future__ import annotations

import re
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import MEDIA_NODE_FIELD

_LOOPBACK_ADDRESS: Final = re.compile(
    r"(127[.\d]+|\[::1]|(.+\.)?localhost|localhost[46]?(\.localdomain[46]?)?|ip6-(localhost|loopback))\.?(:\d+)?",
    re.IGNORECASE,
)


def is_loopback_relay(relay_name: str) -> bool:
    """Return True if a relay's address is a loopback address, or one of the usual names for it."""
    return _LOOPBACK_ADDRESS.fullmatch(relay_name) is not None


def is_on_peer_loopback(call: Dialog, relay_name: str) -> bool:
    """Return True if another node created a call's session, at an address that means another relay here."""
    is_from_peer = (call.get(MEDIA_NODE_FIELD) or call.node) != call.store.rules.node_id
    return is_from_peer and is_loopback_relay(relay_name)


def put_media_node(call: Dialog) -> bool:
    """Record that this node has created the call's current session. This is a change for `Dialog.update`."""
    call.put(MEDIA_NODE_FIELD, call.store.rules.node_id)
    return True
