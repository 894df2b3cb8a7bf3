"""Lays out a call's SIP messages as a ladder diagram."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from proxy.errors import BadMessage
from proxy.sip.message import parse
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.operations.calls import SipMessage

_RESPONSE_PREFIX: Final = "SIP/2.0 "
_FAILURE_PREFIXES: Final = tuple(f"{_RESPONSE_PREFIX}{digit}" for digit in "456")
_LifelineKey = tuple[str, bytes]  # an address and, for a callee, the Request-URI of its INVITE


class Lifeline(NamedTuple):
    """A party. `uri` is set only if several share the address."""

    name: str
    address: str
    uri: str


class Arrow(NamedTuple):
    """A message. A lifeline runs between two table columns, and the arrow has `span` columns between its paddings."""

    message: SipMessage
    label: str
    is_failure: bool
    direction: str
    left_padding: int
    span: int
    right_padding: int


class Ladder(NamedTuple):
    """The columns and the rows of a diagram."""

    lifelines: list[Lifeline]
    arrows: list[Arrow]


def build_ladder(messages: Sequence[SipMessage], names: Mapping[str, str]) -> Ladder:
    """Return the diagram of one or more messages. `names` are those of addresses and hosts."""
    ends = [*_find_lifelines(messages)]
    keys = [*dict.fromkeys(key for pair in ends for key in pair)]
    count_by_address = Counter(address for address, _ in keys)
    lifelines = [
        Lifeline(
            # A gateway may send from another port than the one at which it listens.
            names.get(address) or names.get(address.rpartition(":")[0], ""),
            address,
            bytes_to_json_safe_str(uri) if count_by_address[address] > 1 else "",
        )
        for address, uri in keys
    ]
    arrows = [
        _build_arrow(message, keys.index(sender), keys.index(receiver), len(keys))
        for message, (sender, receiver) in zip(messages, ends, strict=True)
    ]
    return Ladder(lifelines, arrows)


def _find_lifelines(messages: Sequence[SipMessage]) -> Iterator[tuple[_LifelineKey, _LifelineKey]]:
    """Yield the sender and the receiver of each message. Callees at one address differ by Via branch and To tag."""
    callees: dict[tuple[str, bytes], bytes] = {}  # the Request-URI by address and branch or tag
    first_uris: dict[str, bytes] = {}  # by address
    first_hop = messages[0].source, messages[0].destination
    for stored in messages:
        try:
            message = parse(stored.text.encode())
            names = [message.branch, message.to_tag, message.from_tag]
            if message.method == "INVITE" and not message.to_tag and stored.destination not in first_hop:
                callees[stored.destination, message.branch] = message.request_uri
                first_uris.setdefault(stored.destination, message.request_uri)
            elif message.to_tag and (stored.source, message.branch) in callees:
                callees[stored.source, message.to_tag] = callees[stored.source, message.branch]
        except BadMessage:
            names = []
        sender, receiver = (
            (
                address,
                next(filter(None, (callees.get((address, name)) for name in names)), first_uris.get(address, b"")),
            )
            for address in (stored.source, stored.destination)
        )
        yield sender, receiver


def _build_arrow(message: SipMessage, source: int, destination: int, lifeline_count: int) -> Arrow:
    left, right = min(source, destination), max(source, destination)
    line = message.text.partition("\r\n")[0]
    label = line.removeprefix(_RESPONSE_PREFIX) if line.startswith(_RESPONSE_PREFIX) else line.partition(" ")[0]
    span = max(1, 2 * (right - left))
    direction = "right" if source <= destination else "left"
    right_padding = 2 * (lifeline_count - left) - 1 - span
    return Arrow(message, label, line.startswith(_FAILURE_PREFIXES), direction, 2 * left + 1, span, right_padding)
