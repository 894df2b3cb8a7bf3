"""HTML building blocks of the status page. All untrusted text must pass through `escape_html`."""

from __future__ import annotations

import html
import time
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import urlencode

from proxy.shm.event_ring import strip_port
from proxy.tracing.message_store import TracedMessage
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.event_text import HistoryEventFormatter
from workers.runtime.metric_samples import DAY_S, METRIC_SAMPLE_INTERVAL_S, MetricSample

STYLESHEET: Final = """
:root{color-scheme:light dark;--ink:#1d2733;--dim:#5c6b7a;--line:#dde3e9;--paper:#fff;
--soft:#f4f6f8;--good:#1b7f4b;--bad:#b3261e;--wait:#9a6700;--link:#1a5fb4}
@media(prefers-color-scheme:dark){:root{--ink:#e3e8ed;--dim:#9aa8b5;--line:#2f3a45;
--paper:#151b21;--soft:#1e262e;--good:#6fcf97;--bad:#ff8a80;--wait:#e3b341;--link:#8ab8f0}}
*{box-sizing:border-box}
body{margin:0 auto;max-width:62rem;padding:1rem 1rem 4rem;background:var(--paper);
color:var(--ink);font:16px/1.5 system-ui,sans-serif}
nav{display:flex;flex-wrap:wrap;gap:.2rem 1rem;margin-bottom:1.2rem;font-size:.875rem;
color:var(--dim)}
h1{font-size:1.35rem;font-weight:600;margin:0 0 1rem;padding-left:.8rem;
border-left:.3rem solid var(--good);overflow-wrap:anywhere}
h1.bad{border-color:var(--bad)}h1 small{display:block;font-size:1rem;font-weight:400}
h2{font-size:1.05rem;margin:2.2rem 0 .5rem;overflow-wrap:anywhere}
a{color:var(--link)}p{margin:.4rem 0}.dim{color:var(--dim)}.good{color:var(--good)}
.bad{color:var(--bad)}.wait{color:var(--wait)}
form.find{display:flex;gap:.5rem}input,button{font:inherit;color:inherit;border-radius:.4rem}
input{flex:1;min-width:0;padding:.55rem .8rem;border:1px solid var(--dim);background:var(--paper)}
button{padding:.3rem .9rem;border:1px solid var(--line);background:var(--soft);cursor:pointer}
:focus-visible{outline:3px solid var(--link);outline-offset:1px}
.curves{display:grid;grid-template-columns:repeat(auto-fit,minmax(14rem,1fr));gap:1rem 2rem;
margin-top:2rem}
figure{margin:0}figcaption{font-size:.875rem;color:var(--dim)}figcaption b{color:var(--ink);
font-size:1.15rem;font-weight:600}
svg{display:block;width:100%;height:3rem;border-bottom:1px solid var(--line);color:var(--link)}
svg.bad{color:var(--bad)}
.wide{overflow-x:auto}table{border-collapse:collapse;width:100%}
th{text-align:left;font-weight:400;color:var(--dim);font-size:.875rem}
th,td{padding:.4rem 1rem .4rem 0;border-bottom:1px solid var(--line);vertical-align:top;
overflow-wrap:anywhere}
th,button,td:first-child{white-space:nowrap}td form{margin:0;text-align:right}
.past tr.bad td:first-child{box-shadow:inset .2rem 0 var(--bad);padding-left:.6rem}
.past tr.bad{color:inherit}
.ladder td{border:0;padding:.15rem .5rem}.ladder td.way{border-bottom:2px solid var(--link);
text-align:center}.ladder td.way.bad{border-color:var(--bad)}
.ladder th{text-align:center}summary{cursor:pointer}
pre{text-align:left;font-size:.8rem;white-space:pre-wrap;margin:.4rem 0;color:var(--ink)}
@media(max-width:40rem){.past tr,.past td{display:block;border:0;padding:0}
.past tr{padding:.5rem 0;border-bottom:1px solid var(--line)}
.past tr.bad{box-shadow:inset .2rem 0 var(--bad);padding-left:.6rem}
.past tr.bad td:first-child{box-shadow:none;padding:0}
.past td:first-child{color:var(--dim);font-size:.875rem}}
"""
HtmlTableRow = Sequence[str]  # each cell is HTML
_CHART_WIDTH, _CHART_HEIGHT = 288, 40
# a longer interval between samples is drawn as a gap
MAX_CHART_SAMPLE_GAP_S: Final = 3 * METRIC_SAMPLE_INTERVAL_S
_CHART_SERIES: Final = (("Calls", 1, ""), ("Phones", 2, ""), ("Failures", 3, " class=bad"))
_FAILURE_STATUS_FIRST_DIGITS: Final = b"456"  # first digits of failure status codes


def escape_html(value: object) -> str:
    """Escape a value for HTML, writing control and bidi characters as escape codes."""
    characters = (c if c.isprintable() else c.encode("unicode_escape").decode() for c in str(value))
    return html.escape("".join(characters))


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
    title: str, column_names: Iterable[str], rows: Sequence[HtmlTableRow], css_class: str = "plain"
) -> str:
    """Render a titled table of HTML cells, or "" if there are no rows."""
    if not rows:
        return ""
    header_cells = "".join(f"<th scope=col>{name}" for name in column_names)
    body = "".join(f"<tr>{''.join(f'<td>{cell}' for cell in row)}" for row in rows)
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


def render_charts(samples: Sequence[MetricSample], now: int) -> str:
    """Render the metric samples of the last 24 hours as small HTML charts with summary captions."""
    recent = [item for item in samples if now - DAY_S <= item[0] <= now]
    if not recent:
        return ""
    charts = []
    for name, column, kind in _CHART_SERIES:
        values = [item[column] for item in recent]
        maximum, last = max(values), values[-1]
        number, caption = (sum(values), "in 24 hours") if kind else (last, f"now, peak {maximum:,}")
        caption = f"<figcaption>{name} <b>{number:,}</b> {caption}</figcaption>"
        path = render_svg_path([(item[0] - now + DAY_S, item[column]) for item in recent], maximum)
        charts.append(
            f"<figure>{caption}<svg{kind} viewBox='0 0 {_CHART_WIDTH} "
            f"{_CHART_HEIGHT}' preserveAspectRatio=none "
            f"aria-hidden=true><path d='{path}' fill=none stroke=currentColor stroke-width=1.5 "
            "vector-effect=non-scaling-stroke /></svg></figure>"
        )
    return f"<div class=curves>{''.join(charts)}</div>"


def render_svg_path(points: list[tuple[int, int]], maximum: int) -> str:
    """Return the SVG path data for the line of a 24-hour chart. The line is interrupted where samples are missing.

    Args:
        points: The samples, as (seconds from the left edge of the chart, value).
        maximum: The value at the top of the chart.
    """
    steps, previous_second = [], -DAY_S
    for second, value in points:
        x = second * _CHART_WIDTH / DAY_S
        y = _CHART_HEIGHT - 1 - value * (_CHART_HEIGHT - 3) / max(maximum, 1)
        if second - previous_second > MAX_CHART_SAMPLE_GAP_S:
            steps.append(f"M{max(0, x - 1):.1f} {y:.1f}")
        steps.append(f"L{x:.1f} {y:.1f}")
        previous_second = second
    return "".join(steps)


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
