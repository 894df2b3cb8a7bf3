"""HTML building blocks of the status page. All untrusted text must pass through `escape_html`."""

from __future__ import annotations

import html
import re
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from proxy.shm.event_ring import strip_port
from proxy.tracing.message_store import TracedMessage
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.event_text import HistoryEventFormatter

STYLESHEET: Final = Path(__file__).with_name("status_page.css").read_text("utf-8")
SCRIPT: Final = Path(__file__).with_name("status_page.js").read_text("utf-8")
HtmlTableRow = Sequence[str]  # each cell is HTML
_FAILURE_STATUS_FIRST_DIGITS: Final = b"456"  # first digits of failure status codes


def escape_html(value: object) -> str:
    """Escape a value for HTML, writing control and bidi characters as escape codes."""
    characters = (c if c.isprintable() else c.encode("unicode_escape").decode() for c in str(value))
    return html.escape("".join(characters))


def render_code_spans(text: str) -> str:
    """Escape a message for HTML, and mark the parts between backticks as code."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape_html(text))


def render_search_link(query: str, label: str = "") -> str:
    """Return a link to the search results for a phone, gateway, address or call."""
    title = f' title="{escape_html(query)}"' if label else ""
    encoded_query = html.escape(urlencode({"q": query}))
    return f'<a{title} href="/?{encoded_query}">{escape_html(label or query)}</a>'


class HtmlEventFormatter(HistoryEventFormatter):
    """Formats the values in a history event's description as HTML for the status page.

    Each name and address becomes a link to a search for it.
    """

    def format_text(self, text: bytes) -> str:
        """Return plain text, escaped for HTML."""
        return escape_html(bytes_to_json_safe_str(text))

    def format_search_term(self, name: bytes) -> str:
        """Return a link for a phone, gateway or call, or "?" if the name is empty."""
        return render_search_link(bytes_to_json_safe_str(name)) if name else "?"

    def format_address(self, source: bytes) -> str:
        """Return an IP address and port as a link to a status page search for that address.

        The search term omits the port, because a phone's port changes often.
        """
        return render_search_link(bytes_to_json_safe_str(strip_port(source)), bytes_to_json_safe_str(source))


HTML_FORMATTER: Final = HtmlEventFormatter()


def render_colored_state(state: str, is_healthy: object) -> str:
    """Render a state as green text if it is good and red text otherwise."""
    return f"<span class={'good' if is_healthy else 'bad'}>{escape_html(state)}</span>"


def render_table(
    title: str, column_names: Sequence[str], rows: Sequence[HtmlTableRow], css_class: str = "plain"
) -> str:
    """Render a titled table of HTML cells, or "" if there are no rows."""
    if not rows:
        return ""
    header_cells = "".join(f"<th scope=col>{name}" for name in column_names)
    # At phone width, each cell but the first shows its column's name.
    tags = ["<td>", *(f"<td data-label='{name}'>" for name in column_names[1:])]
    body = "".join("<tr>" + "".join(tag + cell for tag, cell in zip(tags, row, strict=True)) for row in rows)
    return (
        f"<h2>{title}</h2><div class=wide><table class={css_class}>"
        f"<thead><tr>{header_cells}</thead><tbody>{body}</table></div>"
    )


def render_events(title: str, rows: Iterable[tuple[str, str, bool]]) -> str:
    """Render a table of events given as (time, description, is_failure), or "" if empty."""
    body = "".join(
        f"<tr{' class=bad' * is_failure}><td>{time}<td>{description}" for time, description, is_failure in rows
    )
    if not body:
        return ""
    return f"<h2>{title}</h2><div class=wide><table class=past><tbody>{body}</table></div>"


def render_button_form(label: str, method: str = "post", **fields: str) -> str:
    """Render an HTML form that consists of one button with the text `label`.

    The button submits `fields` to the status page, as hidden inputs, with the HTTP method `method`.
    """
    inputs = "".join(f'<input type=hidden name={name} value="{html.escape(value)}">' for name, value in fields.items())
    return f"<form method={method} action=/>{inputs}<button>{escape_html(label)}</button></form>"


def render_ladder_diagram(messages: Sequence[TracedMessage]) -> str:
    """Render a call's SIP messages as a ladder diagram, or "" if there are none."""
    if not messages:
        return ""
    addresses = list(
        dict.fromkeys(address for message in messages for address in (message.source, message.destination))
    )
    header_cells = "".join(
        f"<th scope=col colspan=2>{escape_html(bytes_to_json_safe_str(address))}" for address in addresses
    )
    rows = "".join(_render_ladder_row(message, addresses, messages[0].timestamp_us) for message in messages)
    return (
        "<h2>Messages</h2><div class=wide><table class=ladder>"
        f"<thead><tr><th>{header_cells}</thead><tbody>{rows}</table></div>"
    )


def _render_ladder_row(message: TracedMessage, column_addresses: list[bytes], start_us: int) -> str:
    """Render one SIP message as an HTML table row of a ladder diagram, with an arrow from sender to receiver.

    Args:
        column_addresses: The address that each column of the diagram stands for.
        start_us: The time of the call's first message, in microseconds.
    """
    source = column_addresses.index(message.source)
    destination = column_addresses.index(message.destination)
    left, right = min(source, destination), max(source, destination)
    line = message.data.partition(b"\r\n")[0]
    is_response = line.startswith(b"SIP/2.0 ")
    label = line[8:] if is_response else line.partition(b" ")[0]
    arrow = f"{bytes_to_json_safe_str(label)} →" if source <= destination else f"← {bytes_to_json_safe_str(label)}"
    kind = " bad" if is_response and line[8:9] in _FAILURE_STATUS_FIRST_DIGITS else ""
    raw = "\n".join(escape_html(item) for item in bytes_to_json_safe_str(message.data).splitlines())
    left_padding = f"<td colspan={2 * left + 1}>"
    right_padding = f"<td colspan={2 * (len(column_addresses) - right) - 1}>"
    return (
        f"<tr><td>{_format_message_time(message.timestamp_us, start_us)}{left_padding}"
        f"<td class='way{kind}' colspan={max(1, 2 * (right - left))}>"
        f"<details><summary>{escape_html(arrow)}</summary><pre>{raw}</pre></details>{right_padding}"
    )


def _format_message_time(at_us: int, start_us: int) -> str:
    """Format the time of a SIP message for a ladder diagram.

    The call's first message shows the time of day. Later messages show the seconds since the first,
    such as "+0.120 s".
    """
    if at_us == start_us:
        return time.strftime("%H:%M:%S", time.localtime(at_us // 1_000_000))
    return f"+{(at_us - start_us) / 1e6:.3f} s"
