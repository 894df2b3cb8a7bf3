"""Finds the gateway or trusted address that a user's source address also covers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_network

from sqlalchemy import Connection, inspect, literal_column, select

from proxy.features.auth.trunk_values import SourceAddress
from proxy.features.toll_fraud.protected import canonical_uri_host
from proxy.storage import schema
from workers.settings.sections import Config
from workers.storage.aliases import column_text
from workers.storage.gateway_accounts import read_accounts


def find_trusted_overlap(config: Config, address: SourceAddress, connection: Connection) -> str:
    """Return a description of the first such entry, or "". Host names are not resolved."""
    for text, description in _iter_trusted_networks(config, connection):
        with suppress(ValueError):
            if address.overlaps(SourceAddress(address.prefix, ip_network(text, strict=False))):
                return description
    return ""


def _iter_trusted_networks(config: Config, connection: Connection) -> Iterator[tuple[str, str]]:
    for gateway_set in config.gateways.values():
        for name, member in gateway_set.members.items():
            for text in (_host_of(member.outbound_proxy or member.uri), *member.sources):
                yield str(text), f"the gateway {name}"
    for name, account in read_accounts(connection).items():
        for text in account.sources:
            yield text, f"the gateway {name}"
    tables = inspect(connection).get_table_names()
    if schema.dr_gateways_table.name in tables:
        for (uri,) in connection.execute(select(schema.dr_gateways_table.c.address)):
            yield _host_of(column_text(uri)), f"the gateway {column_text(uri)}"
    if schema.address_table.name in tables:
        for row in connection.execute(select(literal_column("*")).select_from(schema.address_table)).mappings():
            ip = column_text(row.get("ip", row.get("ip_addr")))  # the second name is Kamailio's
            yield ip if "/" in ip else f"{ip}/{row['mask']}", f"{ip} of the table address"


def _host_of(uri: str) -> str:
    return canonical_uri_host((uri if uri.startswith(("sip:", "sips:")) else f"sip:{uri}").encode()).decode()
