"""Builds the test nodes' configuration and policy from the example in docs/provider.md."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import sqlalchemy

from loadtests.nodes.tutorial import (
    add_anchoring,
    edit_step,
    insert_before_routing,
    read_code_blocks,
    replace_patterns,
    tutorial_config,
    tutorial_policy,
)
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.dialler import STOLEN_USERS
from loadtests.reliability.ledger.tenant import MAIN_NUMBER, TENANT_DOMAIN, TENANT_SETTINGS, list_tenant_users
from loadtests.reliability.ledger.traffic import (
    FORWARDING_PREFIXES,
    GATEWAY_IP_BY_ROLE,
    HIDE_TOPOLOGY_HEADER,
    PHONES_IP,
    SUBSCRIBER_PREFIX,
    VIRTUAL_IP,
    settings_of_user,
)
from loadtests.reliability.ledger.trunks import SUSPENDED_USER, convert_to_trunks
from proxy.storage import schema
from workers.storage.setup import run_in_db_transaction
from workers.storage.subscribers import build_password_update, write_users

NODE_IPS: Final = {1: "192.0.2.10", 2: "192.0.2.11"}
_IN_DIALOG_PING_INTERVAL_S: Final = 8  # short, so that most calls are pinged
CDR_FILE: Final = "cdr.jsonl"
_TOPOLOGY_HIDING_LINES: Final = f'if "{HIDE_TOPOLOGY_HEADER}" in request.headers:\n    request.hide_topology()'


def build_policy(policy: str = "", is_anchored: bool = False) -> str:
    """Return the tutorial's policy, or `policy`, extended to hide the topology of calls that request it by a header."""
    policy = insert_before_routing(policy or tutorial_policy(), _TOPOLOGY_HIDING_LINES)
    return add_anchoring(policy) if is_anchored else policy


def adapt_to_habits(config: str, policy: str) -> tuple[str, str]:
    """Add credentials for callers that challenge, and let the relay decrypt the SRTP of callers."""
    hosts = (PHONES_IP, *GATEWAY_IP_BY_ROLE.values())
    logins = ", ".join(f'{{ party = "{host}", username = "provider", password = "{PASSWORD}" }}' for host in hosts)
    return (
        replace_patterns(config, (r"\[dialog\]\n", f"[dialog]\ncredentials = [{logins}]\n")),
        edit_step(policy, "prepare", (r"anchor_media\(\)", 'anchor_media(callee="rtp")')),
    )


def build_config(
    node: int, directory: Path, peer_key: str = "", is_anycast: bool = False, has_service: bool = True
) -> str:
    """Return the TOML configuration of node number `node`, with UDP only.

    The runtime directory is `directory`/var, and the CDR file is in `directory`. `peer_key` is the
    other node's public key. Without it, the cluster link is not encrypted and subscribers are not
    replicated. `is_anycast` selects anycast instead of active/standby. `has_service` is as for `tutorial_config`.
    """
    server, cluster = tutorial_config(has_service), read_code_blocks("toml")[1]
    dialog = f'enabled = true\ncdr_file = "{directory / CDR_FILE}"\n'  # release 1.4 needs `enabled`
    dialog += f"options_ping_interval = {_IN_DIALOG_PING_INTERVAL_S}\n"
    dialog += "" if is_anycast else 'sharing_tag = "vip"\n'
    peer = 3 - node
    secure = [("shared_key = .*", f'peer_keys = {{ {peer} = "{peer_key}" }}')]
    insecure = [("key_file = .*\nshared_key = .*", "insecure = true"), ("provisioned = .*", "provisioned = false")]
    nodes = f'bind = "tcp://{NODE_IPS[node]}:5555"\npeers = {{ {peer} = "tcp://{NODE_IPS[peer]}:5555" }}'
    return replace_patterns(
        server,
        ("id = 1", f"id = {node}"),
        (r"tcp = .*\ntls = .*\n\n\[tls\]\n.*\n.*\n", ""),
        (NODE_IPS[1], VIRTUAL_IP),
        ("/var/lib/sipherd", str(directory / "var")),
        (r"\[dialog\]\n", f"[dialog]\n{dialog}"),
    ) + replace_patterns(
        cluster,
        ("peers = .*", nodes),
        *(secure if peer_key else insecure),
        ("tags = .*", "anycast = true" if is_anycast else r"\g<0>"),
    )


def add_tcp(config: str, carrier_transport: str) -> str:
    """Add a TCP listener to a configuration from `build_config`.

    The carriers are reached as in the "tutorial", or over "tcp".
    """
    config = replace_patterns(config, (r"(?m)^udp( = \[.*\n)", r"\g<0>tcp\1"))
    if carrier_transport == "tcp":
        return replace_patterns(config, (r'(uri = "sip:[\d.]+)"', r'\1;transport=tcp"'))
    return config


def add_users(database_url: str, count: int, has_service: bool = False) -> None:
    """Add subscribers for the first `count` phone numbers.

    With `has_service`, some forward, some are trunks, some have a stolen password, and there is a second tenant.
    """
    prefixes = (SUBSCRIBER_PREFIX, *FORWARDING_PREFIXES * has_service)
    names = [f"{prefix}{serial:05}" for prefix in prefixes for serial in range(1, count + 1)]
    names += [SUSPENDED_USER, *STOLEN_USERS] * has_service
    _add_domain(database_url, DOMAIN, {name: settings_of_user(name) for name in names})
    if has_service:
        run_in_db_transaction(database_url, lambda db: convert_to_trunks(db, names))
        _add_domain(database_url, TENANT_DOMAIN, list_tenant_users(count))
        tenant = {"domain": TENANT_DOMAIN, "number": MAIN_NUMBER, "settings": json.dumps(TENANT_SETTINGS)}
        run_in_db_transaction(database_url, lambda db: db.execute(schema.tenants_table.insert(), tenant).rowcount)


def _add_domain(database_url: str, domain: str, settings_by_name: dict[str, dict[str, object]]) -> None:
    users = [build_password_update(name, domain, domain, PASSWORD, False) for name in settings_by_name]
    run_in_db_transaction(database_url, lambda db: [user.value for user in write_users(db, users, False)])
    if rows := [{"name": name, "settings": json.dumps(each)} for name, each in settings_by_name.items() if each]:
        update = sqlalchemy.text("UPDATE subscriber SET settings = :settings WHERE username = :name")
        run_in_db_transaction(database_url, lambda db: db.execute(update, rows).rowcount)
