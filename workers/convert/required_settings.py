"""What a policy needs of its configuration: each call that `sipherd check` would miss."""

from __future__ import annotations

import re
from collections.abc import Container

from workers.convert.scope import BY_PRIORITY, BY_WEIGHT, REWRITES_URI
from workers.convert.settings import LOCAL, TRANSPORTS, Settings, Value

INACTIVE, DISABLED, PROBED = 1, 4, 8  # flags of dispatcher.list


def complete(made: Settings, policy: str, notes: Container[str] = ()) -> None:
    """Add the settings without which the policy cannot run."""
    if not made.value("listen", "udp"):
        others = [*made.listed("listen", "tcp"), *made.listed("listen", "ws")]
        host = others[0].partition("=")[0].rpartition(":")[0] if others else LOCAL
        made.add("listen", "udp", f"{host}:{made.port('udp')}")
    _advertise(made)
    _without_certificate(made)
    made.put("[routing] script", "routing.py")
    _order(made)
    made.put("[registrar] short_expires", "raise", "same as the original server")
    _gateways(made, policy, REWRITES_URI in notes)
    _listed(made, notes)
    _beside_redis(made)
    named = dict.fromkeys(re.findall(r'\.table\("(\w+)"\)', policy))
    made.tables = {name: made.tables.get(name, 0) for name in named}
    uses = {
        "auth": r"\.(?:authorize|challenge)\(",
        "lookups": r"\.http_(?:get|post)\(",
        "flood": r"\.ban\(",
    }
    for section, pattern in uses.items():
        if re.search(pattern, policy):
            made.put(f"[{section}] enabled", True)
    for name in dict.fromkeys(re.findall(r'\.count\("([^"]+)"', policy)):
        made.add("metrics", "counters", name)
    tracked = r"anchor_media|_dialog\(|_between|_profile\(|\bnoted?\(|request\.dialog|profile_size"
    if re.search(tracked, policy) or "dialog" in made.found:
        made.put("[dialog] enabled", True)
    for name, value in re.findall(r"\.(?:join|leave)_profile\(\"([\w.-]+)\"(, )?", policy):
        key = "profiles" if value else "profiles_no_value"
        known = [*made.listed("dialog", "profiles"), *made.listed("dialog", "profiles_no_value")]
        if name not in known:
            made.add("dialog", key, name)


def _order(made: Settings) -> None:
    """min_expires, default_expires and max_expires in this order, as sipherd wants them."""
    given = {name: made.value("registrar", f"{name}_expires") for name in ("min", "default", "max")}
    least = 60 if given["min"] is None else int(str(given["min"]))
    most = max(int(str(given["max"] or 7200)), least)
    usual = min(max(int(str(given["default"] or 3600)), least), most)
    for name, value, default in (("default", usual, 3600), ("max", most, 7200)):
        if value != (given[name] or default):
            made.put(f"[registrar] {name}_expires", value)


def _advertise(made: Settings) -> None:
    """`advertised_address` holds for every listener of its family that does not say it."""
    for host in made.hosts:
        for kind in TRANSPORTS:
            listed = made.listed("listen", kind)
            for at, each in enumerate(listed):
                if "=" not in each and ("[" in each) == ("[" in host):
                    port = made.ports.get("outside", each.rpartition(":")[2])
                    listed[at] = f"{each}={host}:{port}"


def _without_certificate(made: Settings) -> None:
    """TLS waits until its certificate is there."""
    if made.value("tls", "certificate"):
        return
    made.found.pop("tls", None)
    for kind in ("tls", "wss"):
        if kept := made.found.get("listen", {}).pop(kind, None):
            made.waiting[kind] = kept.value


def _gateways(made: Settings, policy: str, rewrites_uri: bool) -> None:
    """The sets that relay_to() names; only dr_gateways and ds_select_domain() change the URI."""
    if "relay_to(" not in policy and "dispatcher:" not in policy:
        return
    tables = {"dispatcher:": "dispatcher", "load_balancer:": "load_balancer"}
    tables["request.routes("] = "dr_gateways"
    for mark, table in tables.items():
        if mark not in policy:
            continue
        made.gateways[table] = {"table": table}
        if table != "dr_gateways" and not rewrites_uri:
            made.gateways[table]["keep_uri"] = True
        if table == "load_balancer":
            made.gateways[table]["order"] = "free"
            made.put("[dialog] enabled", True)
        probe = made.constants.get(f"probe {table.replace('dr_gateways', 'drouting')}")
        if probe:
            made.gateways[table]["probe"] = int(probe)
    if (
        made.gateways
        and any("table" in each for each in made.gateways.values())
        and not made.value("storage", "urls")
    ):
        made.add(
            "storage", "urls", "sqlite:///sipherd.db", "create its tables with `sipherd db create`"
        )


def _listed(made: Settings, notes: Container[str]) -> None:
    """The sets of dispatcher.list; priorities and weights count for their ways to choose alone."""
    probe = made.constants.get("probe dispatcher")
    for number, rows in made.listed_gateways.items():
        name = f"dispatcher-{number}"
        made.gateways[name] = {} if REWRITES_URI in notes else {"keep_uri": True}
        made.gateways[name] |= {"probe": int(probe)} if probe else {}
        ranks = sorted({row.priority for row in rows}, reverse=True)  # their highest comes first
        for at, row in enumerate(rows, 1):
            member: dict[str, Value] = {"uri": row.uri}
            if row.flags & DISABLED or row.flags & (INACTIVE | PROBED) == INACTIVE:
                member["enabled"] = False
            if BY_PRIORITY in notes:
                member["priority"] = ranks.index(row.priority) + 1
            weight = re.search(r"\br?weight=(\d+)", row.attributes)
            if BY_WEIGHT in notes and weight:
                member["weight"] = int(weight[1])
            made.members.setdefault(name, {})[f"gateway-{number}-{at}"] = member


def _beside_redis(made: Settings) -> None:
    """Redis keeps registrations; what else is read needs SQL."""
    urls = made.listed("storage", "urls")
    if urls and all(each.startswith("redis") for each in urls):
        made.add("storage", "urls", "sqlite:///sipherd.db")


def with_listeners(policy: str, made: Settings) -> str:
    """The policy with our addresses, if it asks by which one a request came."""
    if "LISTENERS" not in policy:
        return policy
    rows = []
    for each in made.listed("listen", "udp"):
        host, _, port = each.partition("=")[0].rpartition(":")
        name = made.names.get(each.partition("=")[0], "")
        rows.append(f'(b"{host}", {port}, b"{name}")')
    text = f"LISTENERS = [{', '.join(rows)}]  # [listen] udp"
    head, mark, rest = policy.partition("\n\n\nasync def on_request")
    return f"{head.rstrip()}\n\n{text}{mark}{rest}"
