"""Finds the result of a query about a user in the directory, so that the database is asked only for what that lacks.

A record of credentials has, for each domain, the record of subscriber.py in hex. If its hashes were computed from a
plaintext password, a space and their realm follow.
"""

from __future__ import annotations

from proxy.features.auth.directory_records import ALIAS_RECORD, CREDENTIALS_RECORD, DirectoryRecords
from proxy.features.auth.result_cache import RESULT_FOUND, CachedUserQueryResult, make_user_query_result
from proxy.features.auth.user_queries import AliasQuery, ResultRows, SubscriberQuery, UserQuery


def encode_credentials(query: SubscriberQuery, rows: ResultRows) -> str:
    """Return the text of a user's credentials, given the result of the query for that user."""
    record = (query.encode_result_rows(rows) or b"").hex()
    return f"{record} {query.realm.decode()}" if query.calculate_ha1 else record


def read_directory_result(records: DirectoryRecords, query: UserQuery) -> CachedUserQueryResult | None:
    """Return a user's credentials or an alias's owner, with the age of the last full read; None if it has neither."""
    state = records.read_state()
    if state is None:
        return None
    rows = b""
    if isinstance(query, SubscriberQuery):
        rows = _read_credentials(records, query)
    elif isinstance(query, AliasQuery):
        rows = _read_owner(records, query)
    return make_user_query_result(RESULT_FOUND, rows, int(state.read_at)) if rows else None


def _read_credentials(records: DirectoryRecords, query: SubscriberQuery) -> bytes:
    if query.full_name:  # the hashes of name@domain differ
        return b""
    domain = _decode(query.domain)
    by_domain = records.read(records.build_key(CREDENTIALS_RECORD, _decode(query.username), domain))
    if not query.use_domain and len(by_domain) == 1:
        (domain,) = by_domain
    record, _, realm = by_domain.get(domain, "").partition(" ")
    return bytes.fromhex(record) if realm.encode() == (query.realm if query.calculate_ha1 else b"") else b""


def _read_owner(records: DirectoryRecords, query: AliasQuery) -> bytes:
    domain = _decode(query.domain)
    owner = records.read(records.build_key(ALIAS_RECORD, _decode(query.user), domain)).get(domain, "")
    name, _, owner_domain = owner.rpartition("@")
    return f"{name}\0{owner_domain}".encode() if name and owner_domain else b""


def _decode(text: bytes) -> str:
    return text.decode("utf-8", "backslashreplace")  # "replace" would let many names match one user
