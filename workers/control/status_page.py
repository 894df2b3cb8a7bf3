"""The HTML status page: current problems, phone history, gateways, limits and nodes.

It is rendered entirely on the server, so every search has a URL and the page works in a text
browser.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final
from urllib.parse import urlencode

from proxy.cluster.peer_status import COMPLETE
from proxy.dialog.rejection_sources import GATEWAY
from proxy.errors import ShmError
from proxy.shm.history import Event, EventKind, History, Thread
from proxy.tracing.message_store import KeptMessage, KeptMessages
from workers.control import markup
from workers.control.commands import Commands
from workers.control.commands.command import CommandError, text
from workers.control.commands.history import ASLEEP, AWAY, STATES, THERE, Past, told
from workers.control.event_text import clock, lasting
from workers.control.health import Health
from workers.control.markup import LINKED, Row, link, shown, state_of, table
from workers.runtime.child import Child
from workers.runtime.day_samples import DAY_S, samples_in
from workers.system.version import VERSION
from workers.tables.runtime_dir import DAY, MESSAGES

EVENTS: Final = 60
FAILURES: Final = 12  # distinct causes of failure to show
LOOKED_AT: Final = 3_000  # recent failures or calls to scan
REFUSED: Final = 3  # consecutive rejected calls that indicate a gateway problem
HOUR_MS: Final = 3_600_000
MOST: Final = 200  # per call
VALUES: Final = 20  # per profile; the values with the most calls are shown
PHONES: Final = 500
GATEWAYS: Final = 100
# CSS class by phone state; any other state is "bad"
DOTS: Final = {THERE: "good", ASLEEP: "wait", AWAY: "dim"}
LABELS: Final = {THERE: "online", ASLEEP: "reachable by push", AWAY: "offline"}


class Page:
    """One rendering of the status page, showing the state at the time of the request."""

    def __init__(self, child: Child, commands: Commands, health: Health) -> None:
        self._child = child
        self._commands = commands
        self._health = health
        self._changes = child.config.control.changes  # whether action buttons are shown
        self._past = Past(child)
        self._history = self._past.known()
        self._now = int(time.time())
        self._refusals = refusing(self._history, self._now * 1_000)

    def render(self, fields: Mapping[str, str]) -> bytes:
        """Render the page: a confirmation, search results, the phone list or the overview."""
        query = fields.get("q", "").strip()
        gateways = self._ask("gateway_list").get("Gateways", [])
        if self._changes and ("end" in fields or "gateway" in fields):
            body = question(fields)
        elif query:
            body = self._about(query, gateways)
        elif "phones" in fields:
            body = self._phones(fields["phones"].strip())
        else:
            body = self._overview(gateways)
        parts = [
            "<!doctype html><html lang=en><meta charset=utf-8>"
            f"<title>{shown(query or 'sipherd')}</title>"
            "<meta name=viewport content='width=device-width'>"
            f"<style>{markup.STYLE}</style><body>",
            self._top(),
            self._headline(gateways),
            "<form class=find role=search><input name=q type=search required "
            f'value="{shown(query)}" aria-label="Number, address, gateway or Call-ID" '
            "placeholder='Number, user@domain, IP address, gateway or Call-ID'"
            f"{'' if query else ' autofocus'}><button>Find</button></form>",
            body,
        ]
        return "\n".join(filter(None, parts)).encode()

    def _ask(self, name: str, *params: Any) -> dict[str, Any]:
        """Run a management command and return its result, or {} if it fails."""
        with suppress(CommandError):
            found = self._commands.call(name, list(params))
            return found if isinstance(found, dict) else {"": found}
        return {}

    def _top(self) -> str:
        since = self._child.tables.slots.row(0).started_at
        return (
            "<nav><a href=/>Overview</a> <a href='/?phones='>Phones</a> "
            f"<span>node {self._child.config.node.id}</span> "
            f"<span>sipherd {shown(VERSION)}</span> "
            f"<span>up {lasting(self._now - since)}</span></nav>"
        )

    # -- Headline ---------------------------------------------------------------------------------

    def _headline(self, gateways: list[dict[str, Any]]) -> str:
        troubles = [] if self._health.status == 0 else [self._health.why]
        for each in gateways:
            name = each["name"]
            if each["enabled"] and not each["up"]:
                since = f" since {clock(each['since'])}" if each["since"] else ""
                troubles.append(f"gateway {name} is down{since}: {each['reason']}")
            elif each["enabled"] and name in self._refusals:
                troubles.append(f"gateway {name} {self._refusals[name]}")
        if not troubles:
            return "<h1>No problems detected.</h1>"
        first, *others = (shown(each[:1].upper() + each[1:]) for each in troubles)
        return f"<h1 class=bad>{first}.{''.join(f' <small>{one}.</small>' for one in others)}</h1>"

    # -- Overview ---------------------------------------------------------------------------------

    def _overview(self, gateways: list[dict[str, Any]]) -> str:
        samples = samples_in(self._child.config.node.runtime_dir / DAY)
        return "\n".join(
            (
                markup.events("Recent failures", self._failures()),
                markup.curves(samples, self._now),
                self._gateways(gateways),
                self._limits(),
                self._nodes(),
                self._databases(),
            )
        )

    def _failures(self) -> Iterator[tuple[str, str, bool]]:
        """Yield the latest failure for each cause, with the number of similar failures."""
        found = list(islice(self._history.latest(Thread.FAILURES), LOOKED_AT))
        found = [each for each in found if each.last_ms > (self._now - DAY_S) * 1_000]
        causes: dict[object, list[Event]] = {}
        for event in sorted(found, key=lambda each: each.last_ms, reverse=True):
            who = b"" if event.kind == EventKind.CALL and event.refuser else event.who
            cause = (event.kind, event.code, event.refuser, event.phrase, who)
            causes.setdefault(cause, []).append(event)
        for first, *others in islice(causes.values(), FAILURES):
            more = f" <span class=dim>({len(others)} more similar)</span>" if others else ""
            time_of, said, is_bad = self._event(first, b"")
            yield time_of, said + more, is_bad

    def _event(self, event: Event, about: bytes) -> tuple[str, str, bool]:
        """Return an event's (time, description, is_failure). A call's time links to the call."""
        moment = clock(event.last_ms // 1_000)
        if event.call_id and event.call_id != about:
            moment = link(text(event.call_id), moment)
        said = told(self._history, event, about, LINKED)
        return moment, said, event.thread == Thread.FAILURES

    def _gateways(self, gateways: list[dict[str, Any]]) -> str:
        rows = []
        for each in sorted(gateways, key=lambda each: self._state(each) == "up")[:GATEWAYS]:
            name, state = each["name"], self._state(each)
            calls = f"{each['calls']} of {each['most_calls'] or 'unlimited'}"
            ratio = f"{100 * each['answered'] // each['tried']} %" if each["tried"] else ""
            button = ""
            if self._changes:
                label, to = ("Disable", "0") if each["enabled"] else ("Enable", "1")
                # disabling asks for confirmation first
                method = "get" if each["enabled"] else "post"
                button = markup.form(label, method, gateway=name, to=to)
            rows.append((link(name), state_of(state, state == "up"), calls, ratio, button))
        more = len(gateways) - len(rows)
        told = f"<p class=dim>{more} more.</p>" if more > 0 else ""
        return table("Gateways", ("Name", "State", "Calls", "Answered", ""), rows) + told

    def _state(self, gateway: dict[str, Any]) -> str:
        if not gateway["enabled"]:
            return "disabled"
        if not gateway["up"]:
            return "down"
        return "rejecting" if gateway["name"] in self._refusals else "up"

    def _limits(self) -> str:
        rows: list[Row] = []
        for profile in self._ask("list_all_profiles").get("Profiles", []):
            name = profile["name"]
            values = self._ask("profile_get_values", name).get("", [])
            most = sorted(values, key=lambda each: -int(each["count"]))[:VALUES]
            rows += [
                (shown(name), link(each["value"]) if each["value"] else "", str(each["count"]))
                for each in most
            ]
        return table("Calls by profile", ("Profile", "Value", "Calls"), rows)

    def _nodes(self) -> str:
        rows = [
            (shown(name), state_of(state, state == COMPLETE))
            for cluster in self._ask("cluster_status").get("Clusters", [])
            # an older clusterer does not report this
            for name, state in cluster.get("nodes", {}).items()
        ]
        return table("Other nodes", ("Node", "State"), rows)

    def _databases(self) -> str:
        rows = [
            (str(number), state_of(each["state"], each["state"] == "up"))
            for number, each in enumerate(self._ask("db_status").get("databases", []))
        ]
        return table("Databases", ("Number", "State"), rows)

    # -- Phone list -------------------------------------------------------------------------------

    def _phones(self, part: str) -> str:
        found = self._ask("phone_list", part, PHONES)
        counts = " ".join(
            f"<span class={DOTS.get(state, 'bad')}>"
            f"● {found[state]} {LABELS.get(state, state)}</span>"
            for state in reversed(STATES)
        )
        rows = [
            (
                f"<span class={DOTS.get(each['state'], 'bad')}>"
                f"● {LABELS.get(each['state'], each['state'])}</span>",
                link(each["phone"]),
                shown(each["since"]),
                shown(each["from"]),
                shown(each["agent"]),
            )
            for each in found["Phones"]
        ]
        total = sum(found[state] for state in STATES)
        more = f"<p class=dim>{total - len(rows)} more.</p>" if total > len(rows) else ""
        return (
            f"<h2>Phones</h2><form class=find><input name=phones value='{shown(part)}' "
            "placeholder='Part of a name' aria-label='Part of a name'><button>Show</button></form>"
            f"<p>{counts}</p>"
            f"{table('', ('State', 'Phone', 'Since', 'From', 'User agent'), rows)}{more}"
        )

    # -- Search results for a phone, gateway, address or call -------------------------------------

    def _about(self, query: str, gateways: list[dict[str, Any]]) -> str:
        names = self._past.meant(query)
        if len(names) > 1:
            rows = [(link(text(name)),) for name in names[:EVENTS]]
            return table("Multiple matches", ("Number",), rows)
        who = text(names[0]) if names else query
        found = self._ask("dlg_find", who).get("Dialogs", [])
        calls = [self._call(each, query) for each in found]
        past = self._history.find(who.encode(), EVENTS)
        gateway = [each for each in gateways if each["name"] == who]
        if gateway:
            past = self._by_gateway(who.encode(), past)
        ladder = markup.ladder(self._messages(who.encode()))
        phone = self._ask("ul_show_contact", "location", who)
        contacts = [self._contact(each) for each in phone.get("Contacts", [])]
        is_phone = not (gateway or ladder or any(text(each.call_id) == who for each in past))
        nobody = "<p>No phone is registered under this name.</p>" if is_phone else ""
        since = self._history.reaches_back_to()
        happened = [self._event(each, who.encode()) for each in past]
        return "".join(
            [
                self._gateways(gateway) or f"<h2>{shown(phone.get('AOR', who))}</h2>",
                "".join(contacts) or nobody,
                table("Active calls", ("Since", "Call", ""), calls),
                markup.events("History", happened),
                "" if happened or ladder else "<p>No events recorded.</p>",
                ladder,
                f"<p class=dim>History available since {clock(since // 1_000)}.</p>"
                if since
                else "",
            ]
        )

    def _messages(self, call_id: bytes) -> list[KeptMessage]:
        """Return the SIP messages of a call that a trace has captured."""
        with suppress(ShmError, OSError):
            kept = KeptMessages.join(str(self._child.config.node.runtime_dir / MESSAGES))
            return kept.of_call(call_id, MOST)
        return []

    def _by_gateway(self, name: bytes, states: list[Event]) -> list[Event]:
        """Return a gateway's most recent calls, merged with its up and down events."""
        threads = (Thread.CARRIED, Thread.FAILURES)
        calls = [
            each
            for thread in threads
            for each in islice(self._history.latest(thread), LOOKED_AT)
            if each.kind == EventKind.CALL and name in each.gateways.split()
        ]
        # remove duplicates but keep the order of simultaneous events
        found = dict.fromkeys((*states, *calls))
        return sorted(found, key=lambda each: -each.last_ms)[:EVENTS]

    def _contact(self, contact: dict[str, Any]) -> str:
        place = str(contact.get("Received") or contact["Contact"]).partition(":")[2]
        place = place.rpartition("@")[2].partition(";")[0]
        nat = " behind NAT" if contact["Cflags"] else ""
        since = f" since {contact['Since']}" if "Since" in contact else ""
        agent = f", {contact['User-agent']}" if contact["User-agent"] else ""
        return (
            f"<p><span class=good>Registered</span>{shown(f'{since}{agent}, ')}"
            f"{LINKED.address(place.encode())}{nat}</p>"
        )

    def _call(self, call: dict[str, Any], query: str) -> Row:
        started = call["timestart"]
        since = f"{clock(started)}, {lasting(self._now - started)}" if started else "ringing"
        caller, callee = (str(call[side]).partition(":")[2] for side in ("from_uri", "to_uri"))
        sides = (str(call["account"]) or caller, callee)
        button = markup.form("End", "get", q=query, end=call["ID"]) if self._changes else ""
        return link(call["callid"], since), " → ".join(map(link, sides)), button


def refusing(history: History, now_ms: int) -> dict[str, str]:
    """Return the gateways that have rejected all their recent calls, each with a description."""
    carried = list(islice(history.latest(Thread.CARRIED), LOOKED_AT))
    since = now_ms - HOUR_MS
    if len(carried) == LOOKED_AT:  # the scan does not reach older successful calls
        since = max(since, carried[-1].at_ms)
    worked: dict[bytes, int] = {}
    for event in carried:
        worked.setdefault(event.gateways.split()[-1], event.at_ms)
    refused: Counter[bytes] = Counter()
    last: dict[bytes, Event] = {}
    for event in (*carried, *islice(history.latest(Thread.FAILURES), LOOKED_AT)):
        for name in refusers_of(event):
            if event.last_ms > max(since, worked.get(name, 0)):
                refused[name] += event.times
                if event.thread == Thread.FAILURES:
                    last.setdefault(name, event)
    return {
        name.decode(): f"rejected the last {times} calls{answer_in(last.get(name))}"
        for name, times in refused.items()
        if times >= REFUSED
    }


def refusers_of(event: Event) -> list[bytes]:
    """Return the gateways that rejected a call, even if another gateway then accepted it."""
    if event.thread == Thread.CARRIED:
        return event.gateways.split()[:-1]
    return event.gateways.split() if event.refuser.startswith(GATEWAY) else []


def answer_in(event: Event | None) -> str:
    """Format an event's status code and reason phrase as a suffix, or "" for None."""
    if event is None:
        return ""
    phrase = event.phrase.decode("utf-8", "backslashreplace")
    return f": {event.code} {phrase}".rstrip()


def question(fields: Mapping[str, str]) -> str:
    """Render the confirmation prompt for ending a call or disabling a gateway."""
    if "end" in fields:
        asked, label = "End this call?", "End call"
        given = {name: fields[name] for name in ("q", "end") if name in fields}
    else:
        name = fields["gateway"]
        asked = f"Disable {name}? Its active calls continue; new calls go to other gateways."
        label, given = "Disable", {"gateway": name, "to": fields.get("to", "0")}
    back = link(fields["q"], "No") if "q" in fields else "<a href=/>No</a>"
    return f"<h2>{shown(asked)}</h2>{markup.form(label, 'post', **given)}<p>{back}</p>"


def press(commands: Commands, fields: dict[str, str]) -> bytes:
    """Run the action of a status page button. Return the redirect path or an error text."""
    try:
        if "end" in fields:
            commands.call("dlg_end_dlg", [fields["end"]])
        elif "gateway" in fields:
            commands.call("dr_gw_status", [fields["gateway"], fields.get("to", "")])
    except CommandError as error:
        return str(error).encode()
    query = fields.get("q")
    return f"/?{urlencode({'q': query})}".encode() if query else b"/"
