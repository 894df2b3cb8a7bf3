"""The HTML status page: current problems, phone history, gateways, limits and nodes.

It is rendered entirely on the server, so every search has a URL and the page works in a text
browser. status_page.js fetches it again every few seconds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlencode

from proxy.dialog.billing.account import extract_user_at_host
from proxy.errors import ShmError
from proxy.limits.causes import remedy_for
from proxy.shm.history import EventCategory, EventKind, HistoryEvent
from proxy.tracing.message_store import TracedMessage, TracedMessageStore
from workers.control import markup
from workers.control.charts import render_day_charts, render_hour_charts
from workers.control.commands import CommandRegistry
from workers.control.commands.command import CommandError, bytes_to_json_safe_str
from workers.control.commands.history import (
    HistoryCommands,
    describe_history_event,
)
from workers.control.event_text import format_clock_time, format_duration
from workers.control.failure_report import FailureReport, render_event_time
from workers.control.gateway_report import format_measure, render_gateway_comparison, render_gateway_hours
from workers.control.health import HealthCheckResult
from workers.control.ladder import render_ladder_diagram
from workers.control.markup import (
    HTML_FORMATTER,
    HtmlTableRow,
    escape_html,
    render_colored_state,
    render_search_link,
    render_table,
)
from workers.control.service_tables import ServiceTables
from workers.runtime.child import ChildProcessContext
from workers.runtime.metric_samples import load_metric_samples, load_traffic_samples
from workers.runtime.phone_states import (
    PHONE_STATE_LABELS,
    PHONE_STATE_OFFLINE,
    PHONE_STATE_ORDER,
    PHONE_STATE_PUSH_ONLY,
    PHONE_STATE_REACHABLE,
)
from workers.system.version import VERSION
from workers.tables.runtime_dir import DAILY_STATS_FILE, HOURLY_STATS_FILE, TRACED_MESSAGES_FILE

MAX_EVENTS_SHOWN: Final = 60
MAX_MESSAGES_SHOWN: Final = 200  # per call
MAX_PROFILE_VALUES_SHOWN: Final = 20  # per profile; the values with the most calls are shown
MAX_TRACED_CALLS_SHOWN: Final = 20
MAX_CALLS_SHOWN: Final = 10  # in the overview
MAX_PROBLEMS_IN_HEADLINE: Final = 6
MAX_PHONES_SHOWN: Final = 500
MAX_GATEWAYS_SHOWN: Final = 100
# CSS class by phone state; any other state is "bad"
_STATE_CSS_CLASSES: Final = {PHONE_STATE_REACHABLE: "good", PHONE_STATE_PUSH_ONLY: "wait", PHONE_STATE_OFFLINE: "dim"}


class StatusPage:
    """Renders the HTML status page for one HTTP request, from the server's current state."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        commands: CommandRegistry,
        health: HealthCheckResult,
        may_change: bool = True,
    ) -> None:
        self._process_context = process_context
        self._management_commands = commands
        self._node_health = health
        # whether action buttons are shown
        self._shows_action_buttons = may_change
        self._history_commands = HistoryCommands(process_context)
        self._event_history = self._history_commands.open_event_history()
        self._explained_causes: set[bytes] = set()  # a page shows each remedy once
        self._now_unix_s = int(time.time())
        self._failures = FailureReport(self._event_history, self._now_unix_s * 1_000)
        self._gateways_rejecting_calls = self._failures.find_rejecting_gateways()
        self._tables = ServiceTables(process_context, self._run_command)

    def render(self, fields: Mapping[str, str]) -> bytes:
        """Render the status page as HTML.

        The URL's query parameters `fields` select the content: `end` or `gateway` a confirmation
        prompt, `q` search results, `phones` the phone list, `quality` the comparison of gateways, and `header`
        nothing more. The default is the overview.
        """
        query = fields.get("q", "").strip()
        gateways = self._run_command("gateway_list").get("Gateways", [])
        if self._shows_action_buttons and ("end" in fields or "gateway" in fields):
            body = _render_confirmation_prompt(fields)
        elif query:
            body = self._render_search_results(query, gateways)
        elif "quality" in fields:
            body = render_gateway_comparison(self._run_command("gateway_quality", "", 24, True), self._now_unix_s)
        elif "phones" in fields:
            body = self._render_phones(fields["phones"].strip())
        else:
            body = "" if "header" in fields else self._render_overview(gateways)
        report = self._run_command("warnings")
        parts = [
            f"<!doctype html><html lang=en data-version='{escape_html(VERSION)}'><meta charset=utf-8>"
            f"<title>{escape_html(query or 'sipherd')}</title>"
            "<meta name=viewport content='width=device-width'>"
            f"<style>{markup.STYLESHEET}</style><script type=module>{markup.SCRIPT}</script><body>",
            "<p id=stale role=alert hidden></p><header id=header>",
            self._render_navigation(report.get("Policy", "")),
            self._render_headline(gateways, len(report.get("Warnings", []))),
            _render_warnings(report.get("Warnings", [])),
            "</header>",
            "<form class=find role=search><input name=q type=search required "
            f'value="{escape_html(query)}" aria-label="Number, address, gateway or Call-ID" '
            "placeholder='Number, user@domain, IP address, gateway or Call-ID'"
            f"{'' if query else ' autofocus'}><button>Find</button></form>",
            body,
        ]
        return "\n".join(filter(None, parts)).encode()

    def _run_command(self, name: str, *params: Any) -> dict[str, Any]:
        """Run a management command and return its result, or {} if it fails."""
        with suppress(CommandError):
            result = self._management_commands.call(name, list(params))
            return result if isinstance(result, dict) else {"": result}
        return {}

    def _render_navigation(self, policy: str) -> str:
        started_at = self._process_context.tables.process_table.read_row(0).started_at
        return (
            "<nav><a href=/>Overview</a> <a href='/?phones='>Phones</a> <a href='/?quality='>Gateways</a> "
            f"<span>node {self._process_context.config.node.id}</span> "
            f"<span>sipherd {escape_html(VERSION)}</span> "
            f"<span>up {format_duration(self._now_unix_s - started_at)}</span> "
            f"<span>policy {escape_html(policy)}</span> "
            f"<span>updated {time.strftime('%H:%M:%S %Z', time.localtime(self._now_unix_s))}</span></nav>"
        )

    # -- Headline ---------------------------------------------------------------------------------

    def _render_headline(self, gateways: list[dict[str, Any]], warning_count: int) -> str:
        problems = [] if self._node_health.status == 0 else [self._node_health.reason]
        problems += [*self._failures.find_service_problems(), *self._tables.find_problems()]
        for gateway in gateways:
            name = gateway["name"]
            if gateway["enabled"] and not gateway["up"]:
                since = f" since {format_clock_time(gateway['since'])}" if gateway["since"] else ""
                problems.append(f"gateway {name} is down{since}: {gateway['reason']}")
            elif gateway["enabled"] and name in self._gateways_rejecting_calls:
                problems.append(f"gateway {name} {self._gateways_rejecting_calls[name]}")
        failover = self._run_command("cluster_status").get("Failover", {})
        problems += (f"not ready for a failover: {text}" for text in failover.get("problems", [])[:1])
        roles = {member["node_id"]: member["role"] for member in failover.get("members", ())}
        is_standby = roles.get(self._process_context.config.node.id) == "standby"
        if len(problems) > MAX_PROBLEMS_IN_HEADLINE:
            problems[MAX_PROBLEMS_IN_HEADLINE:] = [f"and {len(problems) - MAX_PROBLEMS_IN_HEADLINE} more"]
        if not problems and warning_count:
            role = "Standby" if is_standby else "Serving"
            return f"<h1 class=wait>{role}, with {warning_count} warning{'s' * (warning_count > 1)}.</h1>"
        if not problems:
            return f"<h1>{'Standby. ' if is_standby else ''}No problems detected.</h1>"
        first, *others = (escape_html(item[:1].upper() + item[1:]) for item in problems)
        other_problems = "".join(f" <small>{problem}.</small>" for problem in others)
        return f"<h1 class=bad>{first}.{other_problems}</h1>"

    # -- Overview ---------------------------------------------------------------------------------

    def _render_overview(self, gateways: list[dict[str, Any]]) -> str:
        config, now = self._process_context.config, self._now_unix_s
        hour = load_traffic_samples(config.node.runtime_dir / HOURLY_STATS_FILE)
        columns = (
            self._render_gateways(gateways) + self._tables.render(),
            self._failures.render() + self._render_active_calls(),
        )
        parts = (
            render_hour_charts(hour, now, config.dialog.enabled),
            f"<div class=columns>{''.join(f'<section>{column}</section>' for column in columns if column)}</div>",
            render_day_charts(load_metric_samples(config.node.runtime_dir / DAILY_STATS_FILE), now),
            self._render_traced_calls(b""),
            self._render_dialog_profiles(),
        )
        return f"<main id=overview>{''.join(parts)}</main>"

    def _render_active_calls(self) -> str:
        result = self._run_command("dlg_list", "", "", 0, MAX_CALLS_SHOWN)
        rows = [self._call_row(call, "") for call in result.get("Dialogs", ())]
        hidden_count = result.get("count", 0) - len(rows)
        footer = f"<p class=dim>{hidden_count:,} more; search for a number to find one.</p>" if hidden_count > 0 else ""
        return render_table("Active calls", ("Since", "Call", ""), rows) + footer

    def _event_row(self, event: HistoryEvent, search_term: bytes) -> tuple[str, str, bool]:
        """Return the table row for a history event, as (time, description, is_failure).

        If the event belongs to a call, the time is a link to that call's details.
        """
        description = describe_history_event(self._event_history, event, search_term, HTML_FORMATTER)
        if event.cause not in self._explained_causes and (remedy := remedy_for(event.cause)):
            self._explained_causes.add(event.cause)
            description += f"<small class=dim>{markup.render_code_spans(remedy)}</small>"
        return render_event_time(event, search_term), description, event.category == EventCategory.FAILURES

    def _render_gateways(self, gateways: list[dict[str, Any]]) -> str:
        rows = []
        report = self._run_command("gateway_quality") if gateways else {}
        quality = {row["name"]: row for row in report.get("Gateways", ())}
        weights = self._tables.describe_weights()
        for gateway in sorted(gateways, key=lambda gateway: self._gateway_state(gateway) == "up")[:MAX_GATEWAYS_SHOWN]:
            name, state = gateway["name"], self._gateway_state(gateway)
            calls = f"{gateway['calls']}" + f" of {gateway['most_calls']}" * bool(gateway["most_calls"])
            ratio, delay = (format_measure(quality.get(name, {}), field) for field in ("asr_percent", "pdd_ms"))
            button = ""
            if self._shows_action_buttons:
                label, new_status = ("Disable", "0") if gateway["enabled"] else ("Enable", "1")
                # disabling asks for confirmation first
                method = "get" if gateway["enabled"] else "post"
                button = markup.render_button_form(label, method, gateway=name, to=new_status)
            cells = (render_colored_state(state, state == "up"), weights.get(name, ""), calls, ratio, delay, button)
            rows.append((render_search_link(name), *cells))
        hidden_count = len(gateways) - len(rows)
        footer = f"<p class=dim>{hidden_count} more.</p>" if hidden_count > 0 else ""
        columns = ("Name", "State", "Weight", "Calls", "ASR, 24 h", "PDD", "")
        return render_table("Gateways", columns, rows, "gateways") + footer

    def _gateway_state(self, gateway: dict[str, Any]) -> str:
        if not gateway["enabled"]:
            return "disabled"
        if not gateway["up"]:
            return "down"
        return "rejecting" if gateway["name"] in self._gateways_rejecting_calls else "up"

    def _render_dialog_profiles(self) -> str:
        rows: list[HtmlTableRow] = []
        for profile in self._run_command("list_all_profiles").get("Profiles", []):
            name = profile["name"]
            values = self._run_command("profile_get_values", name).get("", [])
            top_values = sorted(values, key=lambda item: -int(item["count"]))[:MAX_PROFILE_VALUES_SHOWN]
            rows += [
                (escape_html(name), render_search_link(item["value"]) if item["value"] else "", str(item["count"]))
                for item in top_values
            ]
        return render_table("Calls by profile", ("Profile", "Value", "Calls"), rows)

    # -- Phone list -------------------------------------------------------------------------------

    def _render_phones(self, aor_filter: str) -> str:
        result = self._run_command("phone_list", aor_filter, MAX_PHONES_SHOWN)
        counts = " ".join(
            f"<span class={_STATE_CSS_CLASSES.get(state, 'bad')}>"
            f"● {result[state]} {PHONE_STATE_LABELS.get(state, state)}</span>"
            for state in reversed(PHONE_STATE_ORDER)
        )
        rows = [
            (
                f"<span class={_STATE_CSS_CLASSES.get(item['state'], 'bad')}>"
                f"● {PHONE_STATE_LABELS.get(item['state'], item['state'])}</span>",
                render_search_link(item["phone"]),
                escape_html(item["since"]),
                escape_html(item["from"]),
                escape_html(item["agent"]),
            )
            for item in result["Phones"]
        ]
        total = sum(result[state] for state in PHONE_STATE_ORDER)
        footer = f"<p class=dim>{total - len(rows)} more.</p>" if total > len(rows) else ""
        return (
            f"<h2>Phones</h2><form class=find><input name=phones value='{escape_html(aor_filter)}' "
            "placeholder='Part of a name' aria-label='Part of a name'><button>Show</button></form>"
            f"<p>{counts}</p>"
            f"{render_table('', ('State', 'Phone', 'Since', 'From', 'User agent'), rows)}{footer}"
        )

    # -- Search results for a phone, gateway, address or call -------------------------------------

    def _render_search_results(self, query: str, gateways: list[dict[str, Any]]) -> str:
        names = self._history_commands.resolve_search_term(query)
        if len(names) > 1:
            rows = [(render_search_link(bytes_to_json_safe_str(name)),) for name in names[:MAX_EVENTS_SHOWN]]
            return render_table("Multiple matches", ("Number",), rows)
        subject = bytes_to_json_safe_str(names[0]) if names else query
        dialogs = self._run_command("dlg_find", subject).get("Dialogs", [])
        calls = [self._call_row(item, query) for item in dialogs]
        events = self._history_commands.find_events(self._event_history, subject.encode(), MAX_EVENTS_SHOWN)
        gateway = [item for item in gateways if item["name"] == subject]
        quality = self._run_command("gateway_quality", subject) if gateway else {}
        ladder = render_ladder_diagram(self._traced_messages(subject.encode()), self._tables.name_addresses())
        phone = self._run_command("ul_show_contact", "location", subject)
        contacts = [self._render_contact(item) for item in phone.get("Contacts", [])]
        is_phone = not (gateway or ladder or any(bytes_to_json_safe_str(item.call_id) == subject for item in events))
        notice = "<p>No phone is registered under this name.</p>" if is_phone else ""
        oldest_ms = self._event_history.oldest_event_ms()
        event_rows = [self._event_row(item, term) for item, term in events.items()]
        return "".join(
            [
                self._render_gateways(gateway) or f"<h2>{escape_html(phone.get('AOR', subject))}</h2>",
                render_gateway_hours(quality, self._now_unix_s),
                "".join(contacts) or notice,
                render_table("Active calls", ("Since", "Call", ""), calls),
                "" if ladder else self._render_traced_calls(subject.encode()),
                markup.render_events("History", event_rows),
                "" if event_rows or ladder else "<p>No events recorded.</p>",
                ladder,
                f"<p class=dim>History available since {format_clock_time(oldest_ms // 1_000)}.</p>"
                if oldest_ms
                else "",
            ]
        )

    def _traced_messages(self, call_id: bytes) -> list[TracedMessage]:
        """Return the SIP messages of a call that a trace has captured."""
        with suppress(ShmError, OSError):
            store = TracedMessageStore.open_shared(
                str(self._process_context.config.node.runtime_dir / TRACED_MESSAGES_FILE)
            )
            return store.messages_for_call(call_id, MAX_MESSAGES_SHOWN)
        return []

    def _render_traced_calls(self, search_term: bytes) -> str:
        """Render links to the newest traced calls: all, or those of a user, number or address."""
        path = self._process_context.config.node.runtime_dir / TRACED_MESSAGES_FILE
        invites = []
        with suppress(ShmError, OSError):
            invites = TracedMessageStore.open_shared(str(path)).initial_invites()
        rows: list[HtmlTableRow] = []
        for traced, invite in invites:
            caller, callee = (extract_user_at_host(invite.from_uri), extract_user_at_host(invite.to_uri))
            call = HistoryEvent(EventKind.CALL, 0, caller, callee, traced.source, traced.call_id)
            if len(rows) < MAX_TRACED_CALLS_SHOWN and (not search_term or call.matches_search(search_term)):
                clock_time = format_clock_time(traced.timestamp_us // 1_000_000)
                parties = " → ".join(render_search_link(bytes_to_json_safe_str(item)) for item in (caller, callee))
                rows.append((render_search_link(bytes_to_json_safe_str(traced.call_id), clock_time), parties))
        return render_table("Traced calls", ("Time", "Call"), rows)

    def _render_contact(self, contact: dict[str, Any]) -> str:
        address = str(contact.get("Received") or contact["Contact"]).partition(":")[2]
        address = address.rpartition("@")[2].partition(";")[0]
        nat = " behind NAT" if contact["Cflags"] else ""
        since = f" since {contact['Since']}" if "Since" in contact else ""
        agent = f", {contact['User-agent']}" if contact["User-agent"] else ""
        return (
            f"<p><span class=good>Registered</span>{escape_html(f'{since}{agent}, ')}"
            f"{HTML_FORMATTER.format_address(address.encode())}{nat}</p>"
        )

    def _call_row(self, call: dict[str, Any], query: str) -> HtmlTableRow:
        started_at = call["timestart"]
        since = (
            f"{format_clock_time(started_at)}, {format_duration(self._now_unix_s - started_at)}"
            if started_at
            else "ringing"
        )
        caller, callee = (str(call[field]).partition(":")[2] for field in ("from_uri", "to_uri"))
        parties = (str(call.get("account") or caller), callee)
        button = markup.render_button_form("End", "get", q=query, end=call["ID"]) if self._shows_action_buttons else ""
        return (render_search_link(call["callid"], since), " → ".join(map(render_search_link, parties)), button)


def _render_warnings(warnings: list[str]) -> str:
    items = "".join(f"<li>{markup.render_code_spans(text)}." for text in warnings)
    return f"<ul class=warnings aria-label=Warnings>{items}</ul>" if items else ""


def _render_confirmation_prompt(fields: Mapping[str, str]) -> str:
    """Render the status page's confirmation prompt for ending a call or disabling a gateway.

    `fields` are the URL's query parameters, in which `end` identifies the call or `gateway` names
    the gateway.
    """
    if "end" in fields:
        prompt, label = "End this call?", "End call"
        hidden_fields = {name: fields[name] for name in ("q", "end") if name in fields}
    else:
        name = fields["gateway"]
        prompt = f"Disable {name}? Its active calls continue; new calls go to other gateways."
        label, hidden_fields = "Disable", {"gateway": name, "to": fields.get("to", "0")}
    cancel_link = render_search_link(fields["q"], "No") if fields.get("q") else "<a href=/>No</a>"
    return (
        f"<h2>{escape_html(prompt)}</h2>{markup.render_button_form(label, 'post', **hidden_fields)}<p>{cancel_link}</p>"
    )


def run_button_action(call: Callable[[str, list[str]], object], fields: dict[str, str]) -> bytes:
    """Execute the POST of a status page button: end a call, or enable or disable a gateway.

    `fields` are the submitted form fields. Return the path to redirect to, which starts with "/",
    or the error message if the command failed.
    """
    try:
        if "end" in fields:
            call("dlg_end_dlg", [fields["end"]])
        elif "gateway" in fields:
            call("dr_gw_status", [fields["gateway"], fields.get("to", "")])
    except CommandError as error:
        return str(error).encode()
    query = fields.get("q")
    return f"/?{urlencode({'q': query})}".encode() if query else b"/"
