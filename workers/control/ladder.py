"""The ladder diagram of a traced call on the status page."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from proxy.errors import BadMessage
from proxy.sip.message import parse
from proxy.tracing.message_store import TracedMessage
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.markup import escape_html

_FAILURE_STATUS_FIRST_DIGITS: Final = b"456"
Lifeline = tuple[bytes, bytes]  # an address and, for a callee, the Request-URI of its INVITE


def render_ladder_diagram(messages: Sequence[TracedMessage], names: Mapping[str, str]) -> str:
    """Render a call's SIP messages as a ladder diagram, or "" if there are none. `names` are those of addresses."""
    if not messages:
        return ""
    arrows = list(_find_lifelines(messages))
    lifelines = list(dict.fromkeys(lifeline for arrow in arrows for lifeline in arrow))
    lifelines_at = Counter(address for address, _ in lifelines)
    header_cells = "".join(
        f"<th scope=col colspan=2>{_render_address(bytes_to_json_safe_str(address), names)}"
        + (f"<small>{escape_html(bytes_to_json_safe_str(uri))}</small>" if lifelines_at[address] > 1 else "")
        for address, uri in lifelines
    )
    rows = "".join(
        _render_row(
            message, lifelines.index(sender), lifelines.index(receiver), len(lifelines), messages[0].timestamp_us
        )
        for message, (sender, receiver) in zip(messages, arrows, strict=True)
    )
    # A lifeline runs between the two columns of its heading.
    return (
        f"<h2>Messages</h2><div class=wide><table class=ladder><col>{'<col><col>' * len(lifelines)}"
        f"<thead><tr><th>{header_cells}</thead><tbody>{rows}</table></div>"
    )


def _render_address(address: str, names: Mapping[str, str]) -> str:
    """Render a lifeline's heading. A gateway may send from another port than the one at which it listens."""
    name = names.get(address) or names.get(address.rpartition(":")[0])
    text = escape_html(address).replace(".", ".<wbr>").replace(":", "<wbr>:")
    return f"<b>{escape_html(name)}</b><small>{text}</small>" if name else text


def _find_lifelines(messages: Sequence[TracedMessage]) -> Iterator[tuple[Lifeline, Lifeline]]:
    """Yield the sender and the receiver of each message. Callees at one address differ by Via branch and To tag."""
    callees: dict[tuple[bytes, bytes], bytes] = {}  # the Request-URI by address and branch or tag
    first_uris: dict[bytes, bytes] = {}  # by address
    first_hop = messages[0].source, messages[0].destination
    for traced in messages:
        try:
            message = parse(traced.data)
            names = [message.branch, message.to_tag, message.from_tag]
            if message.method == "INVITE" and not message.to_tag and traced.destination not in first_hop:
                callees[traced.destination, message.branch] = message.request_uri
                first_uris.setdefault(traced.destination, message.request_uri)
            elif message.to_tag and (traced.source, message.branch) in callees:
                callees[traced.source, message.to_tag] = callees[traced.source, message.branch]
        except BadMessage:
            names = []
        sender, receiver = (
            (
                address,
                next(filter(None, (callees.get((address, name)) for name in names)), first_uris.get(address, b"")),
            )
            for address in (traced.source, traced.destination)
        )
        yield sender, receiver


def _render_row(message: TracedMessage, source: int, destination: int, lifeline_count: int, start_us: int) -> str:
    """Render a message as an arrow between the lifelines with these indexes. The call began at `start_us`."""
    left, right = min(source, destination), max(source, destination)
    line = message.data.partition(b"\r\n")[0]
    is_response = line.startswith(b"SIP/2.0 ")
    label = line[8:] if is_response else line.partition(b" ")[0]
    direction = "right" if source <= destination else "left"
    kind = " bad" if is_response and line[8:9] in _FAILURE_STATUS_FIRST_DIGITS else ""
    raw = "\n".join(escape_html(item) for item in bytes_to_json_safe_str(message.data).splitlines())
    span = max(1, 2 * (right - left))
    left_padding = "<td>" * (2 * left + 1)
    right_padding = "<td>" * (2 * (lifeline_count - left) - 1 - span)
    return (
        f"<tr><td>{_format_message_time(message.timestamp_us, start_us)}{left_padding}"
        f"<td class='way{kind}' colspan={span}>"
        f"<details><summary class={direction}>{escape_html(bytes_to_json_safe_str(label))}"
        f"<span class=spoken> to the {direction}</span></summary><pre>{raw}</pre></details>{right_padding}"
    )


def _format_message_time(at_us: int, start_us: int) -> str:
    """Format the time of a SIP message for a ladder diagram.

    The call's first message shows the time of day. Later messages show the seconds since the first,
    such as "+0.120 s".
    """
    if at_us == start_us:
        return time.strftime("%H:%M:%S", time.localtime(at_us // 1_000_000))
    return f"+{(at_us - start_us) / 1e6:.3f} s"
