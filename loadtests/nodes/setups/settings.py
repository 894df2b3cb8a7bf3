"""sipherd's policies and settings for the provider and trunk set-ups."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import PASSWORD
from loadtests.nodes.tutorial import basic_provider_policy, insert_before_routing, service_section

SETUPS_DIR: Final = Path(__file__).parent
SUBSCRIBER_NUMBER_PREFIX: Final = "+4930555"  # the tutorial's own numbers
# Rows of the `address` table: the load generator's address, and others that never call.
PBX_ADDRESSES: Final = ("127.0.0.1", *(f"127.0.9.{number}" for number in range(1, 231)))


def example_provider_policy_source(extra_python_line: str = "", uses_lcr: bool = False) -> str:
    """Return the basic provider policy, with `extra_python_line` executed before each call is routed.

    With `uses_lcr`, the carriers are selected by the rules in `dr_rules`.
    """
    policy = basic_provider_policy()
    if extra_python_line:
        policy = insert_before_routing(policy, extra_python_line)
    if uses_lcr:
        policy = replace_once(policy, r'relay_to\("mobile" .*', "relay_to(request.routes())")
    return policy


def trunk_policy() -> str:
    """Return the source code of the routing policy for the SIP trunking benchmark."""
    return (SETUPS_DIR / "trunk.py").read_text()


def build_gateway_lookup_policy(lookup_backend: str, http_host_port: str, gateway: str) -> str:
    """Return the policy that finds each call's gateway in `lookup_backend`: "sql", "http" or "table"."""
    values = "LOOKUP_BACKEND, HTTP_HOST_PORT, GATEWAY = "
    values += f"{lookup_backend!r}, {http_host_port!r}, {gateway!r}"
    return replace_once((SETUPS_DIR / "lookup.py").read_text(), r"^LOOKUP_BACKEND, .*", values)


def build_redis_policy(port: int) -> str:
    """Return the policy whose task finds each call's gateway in the Redis server at this local port."""
    return replace_once((SETUPS_DIR / "redis_lookup.py").read_text(), "port=6379", f"port={port}")


def replace_once(text: str, pattern: str, replacement: str) -> str:
    """Replace the one match of a regular expression; raise ValueError if there are none or more."""
    changed, count = re.subn(pattern, replacement, text, flags=re.M)
    if count != 1:
        raise ValueError(f"{pattern!r} matches {count} times instead of once")
    return changed


def trunk_settings(carrier: str, dialogs: int) -> str:
    """Return the TOML sections for dialog tracking, CDRs and a set of two carriers.

    Both carriers are at the `host:port` in `carrier`. `dialogs` is the dialog table's capacity.
    """
    return _dialog_settings("account", dialogs) + (
        "[gateways.carriers]\nprobe = 0\n[gateways.carriers.members]\n"
        f'north = {{ uri = "sip:{carrier}" }}\nsouth = {{ uri = "sip:{carrier};trunk=2" }}\n'
    )


def build_provider_benchmark_toml(carrier_address: str, max_dialogs: int, extra_auth_toml: str = "") -> str:
    """Return the TOML configuration for the provider benchmark: the tutorial's settings, with CDRs
    enabled. The lines in `extra_auth_toml` are appended to the `[auth]` section.

    Both carriers are at the `host:port` in `carrier_address`. `max_dialogs` is the dialog table's
    capacity.
    """
    south = f'south = {{ uri = "sip:{carrier_address};trunk=2" }}\n'
    return _dialog_settings("caller", max_dialogs) + (
        f'[auth]\nenabled = true\nalgorithms = ["MD5"]\n{extra_auth_toml}'
        '[gateways.carriers]\norder = "listed"\nprobe = 0\n[gateways.carriers.members]\n'
        f'north = {{ uri = "sip:{carrier_address}", username = "4930555", password = "{PASSWORD}", '
        f"calls = {max_dialogs} }}\n{south}"
        f"[gateways.mobile]\nprobe = 0\n[gateways.mobile.members]\n{south}"
        "[gateways.voicemail]\nprobe = 0\n[gateways.voicemail.members]\n"
        'box = { uri = "sip:127.0.9.250" }\n'
    )


def add_service(provider_settings: str, user_count: int, has_section: bool = True) -> str:
    """Return a provider's settings with the tutorial's service. Release 1.4 has no section for it."""
    with_price = replace_once(provider_settings, r"^\[dialog\]", '[dialog]\ncdr_variables = ["price"]')
    return (
        f"{with_price}[tables.spent]\nseconds = 90_000\ncapacity = {2 * user_count}\n{service_section() * has_section}"
    )


def _dialog_settings(profile: str, capacity: int) -> str:
    return (
        f'[dialog]\nenabled = true\ncapacity = {capacity}\nprofiles = ["{profile}"]\n'
        'cdr_file = "cdr.jsonl"\n'
        "options_ping_interval = 3_600\n"  # the calls that are left up get no responses to pings
    )
