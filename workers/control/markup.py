"""HTML building blocks of the status page. All untrusted text must pass through `escape_html`."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from proxy.shm.event_ring import strip_port
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.event_text import HistoryEventFormatter

STYLESHEET: Final = Path(__file__).with_name("status_page.css").read_text("utf-8")
SCRIPT: Final = Path(__file__).with_name("status_page.js").read_text("utf-8")
HtmlTableRow = Sequence[str]  # each cell is HTML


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
