"""The status page's tables of what calls depend on: trunk registrations, media relays, nodes and databases."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from proxy.cluster.peer_status import UP_TO_DATE_TEXT
from proxy.constants import SIP_PORT
from proxy.errors import BadMessage
from proxy.sip.uri import parse_uri
from workers.control.markup import escape_html, render_colored_state, render_table
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import GatewayDefinitionSource, unique_gateway_entries

MAX_ROWS_SHOWN: Final = 20  # per table; those with a problem come first
_MAX_CALLS_COUNTED_BY_RELAY: Final = 5_000  # that reads every call, at each refresh of the page
_REGISTERED_ELSEWHERE: Final = "see the active node"
_FAILURE_BY_REGISTRATION_STATE: Final = {
    "REGISTER_TIMEOUT_STATE": "no response",
    "INTERNAL_ERROR_STATE": "cannot be sent",
    "WRONG_CREDENTIALS_STATE": "wrong credentials",
    "REGISTRAR_ERROR_STATE": "rejected",
}


class ServiceTables:
    """Renders the results of management commands. `run_command` returns a list under the key "", and {} on failure."""

    def __init__(self, process_context: ChildProcessContext, run_command: Callable[..., dict[str, Any]]) -> None:
        self._config, self._run_command = process_context.config, run_command
        self._definitions = GatewayDefinitionSource(self._config.node.runtime_dir, process_context.tables.gateways)
        self._definitions.reload_if_changed(self._config.gateways)
        self._relays = [
            (each["Set"], node) for each in run_command("rtpengine_show").get("", ()) for node in each["Nodes"]
        ]
        self._cluster_state = process_context.tables.cluster_state
        records = run_command("reg_list").get("Records", ())
        self._registrations = [(record["AOR"], self._describe_registration(record)) for record in records]

    def _describe_registration(self, record: dict[str, Any]) -> str:
        tag, cluster = (record.get("shtag") or self._config.dialog.sharing_tag).encode(), self._cluster_state
        if record["enabled"] != "yes":
            return "disabled"
        if cluster is not None and cluster.has_sharing_tag(tag) and not cluster.is_sharing_tag_active_here(tag):
            return _REGISTERED_ELSEWHERE
        other_state: str = record["state"].removesuffix("_STATE").replace("_", " ").lower()
        return _FAILURE_BY_REGISTRATION_STATE.get(record["state"], other_state)

    def find_problems(self) -> Iterator[str]:
        """Yield a text for each relay or trunk registration that should work and does not."""
        enabled = {
            relay["url"].removeprefix("udp:"): relay["down"] for _, relay in self._relays if not relay["disabled"]
        }
        if self._relays and all(enabled.values()):
            yield f"no media relay is {'up' if enabled else 'enabled'}, so calls that need one fail"
        else:
            yield from (f"media relay {address} is down" for address, is_down in enabled.items() if is_down)
        for account, state in self._registrations:
            if state in _FAILURE_BY_REGISTRATION_STATE.values():
                yield f"the trunk registration of {account} fails: {state}"

    def describe_weights(self) -> dict[str, str]:
        """Return by gateway, as HTML, its share of each set's calls while all gateways are up, or its rank."""
        sets, texts = self._definitions.gateway_sets, dict[str, list[str]]()
        for set_name, group in sets.items():
            best = min((entry.priority for entry in group.members), default=0)
            total = sum(entry.weight for entry in group.members if entry.priority == best)
            for position, entry in enumerate(group.members, 1):
                text = f"{entry.weight} ({entry.weight / (total or 1):.0%})"
                if entry.priority != best:
                    text = "spare"
                elif group.selection_order != "weight":
                    text = f"position {position}" if group.selection_order == "listed" else "by free capacity"
                suffix = f" <small class=dim>in {escape_html(set_name)}</small>" * (len(sets) > 1)
                texts.setdefault(entry.name, []).append(text + suffix)
        return {name: "<br>".join(each[:3]) for name, each in texts.items()}

    def name_addresses(self) -> dict[str, str]:
        """Return the names of this server's and the gateways' addresses, by "host:port" and for gateways by host."""
        names = {}
        for entry in unique_gateway_entries(self._definitions.gateway_sets):
            with suppress(BadMessage):
                uri = parse_uri(entry.uri.encode())
                host = uri.host.decode()
                names[f"{host}:{uri.port or SIP_PORT}"] = entry.name
                if host not in self._config.listen.hosts:
                    names[host] = entry.name if names.get(host, entry.name) == entry.name else ""
        listeners = (each for listeners in self._config.listen.by_transport.values() for each in listeners)
        return names | dict.fromkeys(map(str, listeners), "sipherd")

    def render(self) -> str:
        """Render all tables that have rows."""
        status = self._run_command("cluster_status")
        parts = (self._render_registrations(), self._render_relays(), self._render_failover(status.get("Failover", {})))
        return "".join(parts) + _render_nodes(status) + self._render_databases()

    def _render_registrations(self) -> str:
        records = sorted(self._registrations, key=lambda record: record[1] == "registered")
        rows = [
            (
                escape_html(account),
                state if state == _REGISTERED_ELSEWHERE else render_colored_state(state, state == "registered"),
            )
            for account, state in records[:MAX_ROWS_SHOWN]
        ]
        footer = f"<p class=dim>{len(records) - len(rows)} more.</p>" if len(records) > len(rows) else ""
        return render_table("Trunk registrations", ("Account", "State"), rows) + footer

    def _render_relays(self) -> str:
        calls = {}
        if self._relays and self._run_command("dlg_list", "", "", 0, 1).get("count", 0) <= _MAX_CALLS_COUNTED_BY_RELAY:
            calls = {each["url"]: each for each in self._run_command("rtpengine_calls").get("", ())}
        rows = []
        for set_number, relay in sorted(self._relays, key=lambda item: not item[1]["down"])[:MAX_ROWS_SHOWN]:
            state, load = (
                "disabled" if relay["disabled"] else "down" if relay["down"] else "up",
                calls.get(relay["url"]),
            )
            count = "" if load is None else f"{load['calls']}" + f", {load['moving']} moving" * bool(load["moving"])
            address = escape_html(relay["url"].removeprefix("udp:"))
            rows.append(
                (address, render_colored_state(state, state == "up"), str(set_number), str(relay["weight"]), count)
            )
        return render_table("Media relays", ("Address", "State", "Set", "Weight", "Calls"), rows)

    def _render_failover(self, failover: dict[str, Any]) -> str:
        own_id = self._config.node.id
        rows = [
            (f"node {x['node_id']}" + " (this node)" * (x["node_id"] == own_id), x["role"], escape_html(x["version"]))
            for x in failover.get("members", ())
        ]
        title = f"Failover: {'ready' if failover.get('ready') else 'not ready'}"
        notes = [render_colored_state(text, False) for text in failover.get("problems", ())]
        notes += (f"<span class=dim>{escape_html(_describe_lease(each))}</span>" for each in failover.get("leases", ()))
        return render_table(title, ("Node", "Role", "Version"), rows) + "".join(f"<p>{note}</p>" for note in notes)

    def _render_databases(self) -> str:
        rows = [
            (str(number), render_colored_state(item["state"], item["state"] == "up"))
            for number, item in enumerate(self._run_command("db_status").get("databases", []))
        ]
        return render_table("Databases", ("Number", "State"), rows)


def _describe_lease(lease: dict[str, Any]) -> str:
    holder = f"Node {lease['holder']}" if lease["holder"] else "No node"
    reason = f" This node has none: {lease['reason']}." if lease["reason"] else ""
    return f"{holder} holds the lease of {lease['tag']}.{reason} {lease['guarantee_text']}"


def _render_nodes(status: dict[str, Any]) -> str:
    rows = [
        (escape_html(name), render_colored_state(state, state == UP_TO_DATE_TEXT))
        for cluster in status.get("Clusters", [])
        for name, state in cluster.get("nodes", {}).items()  # an older clusterer does not report this
    ]
    return render_table("Other nodes", ("Node", "State"), rows)
