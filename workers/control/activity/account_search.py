"""Finds the users who have a name, an extension or a number, without a database query."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.features.auth.directory_records import ALIAS_RECORD, USER_RECORD, DirectoryRecords, is_public_number
from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from workers.runtime.user_directory import open_directory_records, open_trunk_records
from workers.tables.users import DOMAIN_CACHED_TABLE_ID

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext


def find_owners(process_context: ChildProcessContext, term: str) -> list[str]:
    """Return the AoRs of the users who have a name, an alias, or a number in any notation. It may end in @domain."""
    records = open_directory_records(process_context)
    if records is None:
        return []
    name, _, domain = term.removeprefix("sip:").partition("@")
    local_domains = list_local_domains(process_context)
    domains = [domain.lower()] if domain else local_domains
    number = parse_number(name, Home(process_context.config.service.country), from_carrier=True)
    spellings = [name, *((number.e164, number.e164[1:]) if number and number.e164 else ())]
    trunks = open_trunk_records(process_context)
    found = [_read_owners(records, each, domains) for each in spellings]
    if trunks is not None:
        found += [owners for each in spellings for owners in trunks.list_blocks(each, trunks.read_summary())]
    best: dict[str, str] = next(filter(None, found), {})
    aors = [aor + local_domains[0] if aor.endswith("@") else aor for aor in best.values()]  # a row may lack its domain
    return sorted({aor for aor in aors if aor and (not domain or aor.endswith(f"@{domains[0]}"))})


def _read_owners(records: DirectoryRecords, name: str, domains: list[str]) -> dict[str, str]:
    """Return, by domain, the AoR of the user who has a name or an alias. An alias comes first, as in a call."""
    owners: dict[str, str] = {}
    for domain in domains[:1] if is_public_number(name) else domains:
        owners |= {each: f"{name}@{each}" for each in records.read(records.build_key(USER_RECORD, name, domain))}
        owners |= records.read(records.build_key(ALIAS_RECORD, name, domain))
    return owners


def list_local_domains(process_context: ChildProcessContext) -> list[str]:
    """Return the configured domains, the default first, and those of the `domain` table."""
    config, tables = process_context.config, process_context.tables.access_control_tables
    domains = [*(config.node.domains or (config.listen.udp[0].host,))]
    if tables is not None:
        lists, index = tables.locate_cached_database_table(DOMAIN_CACHED_TABLE_ID)
        _, rows = lists.read_rows(index) or (0, [])
        domains += [(row[0] or b"").decode(errors="replace").lower() for row in rows]
    return domains
