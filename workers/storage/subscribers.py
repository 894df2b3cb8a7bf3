"""`sipherd db add-user`, `remove-user` and `list_subscribers`, which manage the `subscriber` table.

Only hashes are stored, unless the server needs the plaintext password (`calculate_ha1`).
"""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import ColumnElement, Connection, and_, delete, insert, inspect, select, update

from proxy.errors import SipherdError
from proxy.limits.bounds import AOR_BYTES, PASSWORD_BYTES
from proxy.registrar.domains import Domains, normalize_domain
from proxy.sip.digest import compute_all_ha1s, compute_ha1
from proxy.storage import schema
from proxy.storage.queries import column_to_field
from workers.storage.query_handlers import domain_condition
from workers.storage.setup import with_database

_user = schema.subscriber.c


def parse_user(user: str, domains: Sequence[str]) -> tuple[str, str]:
    """Parse USER@DOMAIN into (username, domain).

    A bare USER, or a user at this server's own address, belongs to the first domain.
    """
    ours = Domains([domain.encode() for domain in domains])
    name, at, domain = user.removeprefix("sip:").rpartition("@")
    if not at:
        name, domain = domain, domains[0]
    domain = (
        ours.local_domain_of(domain.lower().encode()) or normalize_domain(domain.encode())
    ).decode()
    if not name or not domain or len(user.encode()) > AOR_BYTES:
        raise SipherdError(f'"{user}" is not a valid user: write alice@example.com')
    if any(character in name + domain for character in '"\\ ') or not (name + domain).isprintable():
        raise SipherdError(
            f'"{user}" contains a character that is not allowed in a SIP user name or domain'
        )
    return name, domain


def add_user(
    url: str, name: str, domain: str, realm: str, password: str, store_plaintext: bool = False
) -> str:
    """Add a user or change the password, and return a message that says which.

    With `store_plaintext`, the plaintext password is stored too.
    """
    secret = password.encode()
    if not 0 < len(secret) <= PASSWORD_BYTES:
        raise SipherdError(f"a password must have 1 to {PASSWORD_BYTES} bytes")
    hashes = _credential_columns(name, domain, realm, secret)
    if store_plaintext:
        hashes["password"] = password

    def work(connection: Connection) -> list[str]:
        columns = {each["name"] for each in inspect(connection).get_columns("subscriber")}
        for missing in hashes.keys() - columns:  # other schema versions lack some of these columns
            del hashes[missing]
        if other := _conflicting_username(connection, name, domain):
            raise SipherdError(
                f"the database cannot distinguish {name}@{domain} from {other}@{domain}"
            )
        chosen = _user_condition(name, domain)
        if connection.execute(update(schema.subscriber).where(chosen).values(hashes)).rowcount:
            return [f"{name}@{domain} has a new password"]
        row = {"username": name, "domain": domain, **hashes}
        connection.execute(insert(schema.subscriber).values(row))
        return [f"{name}@{domain} added"]

    return with_database(url, work)[0]


def remove_user(url: str, name: str, domain: str) -> bool:
    """Delete a user with its `dbaliases` and `uri` rows. Return False if there is none."""

    def work(connection: Connection) -> list[str]:
        if _conflicting_username(connection, name, domain):
            return []
        if not connection.execute(
            delete(schema.subscriber).where(_user_condition(name, domain))
        ).rowcount:
            return []
        have = set(inspect(connection).get_table_names())
        for table in (schema.dbaliases, schema.uri):
            if table.name in have:
                columns = table.c
                others = and_(columns.username == name, domain_condition(columns.domain, domain))
                connection.execute(delete(table).where(others))
        return [name]

    return len(with_database(url, work)) > 0


def list_subscribers(url: str) -> list[str]:
    """Return all subscribers as user@domain, sorted by domain and name."""

    def work(connection: Connection) -> list[str]:
        rows = connection.execute(select(_user.username, _user.domain))
        found = sorted(
            (normalize_domain(f"{domain}".encode()).decode(), name) for name, domain in rows
        )
        return [f"{name}@{domain}" for domain, name in found]

    return with_database(url, work)


def _user_condition(name: str, domain: str) -> ColumnElement[bool]:
    return and_(_user.username == name, domain_condition(_user.domain, domain))


def _conflicting_username(connection: Connection, name: str, domain: str) -> str:
    """Return another username that the database considers equal to `name`, or "".

    The database may ignore case, but SIP usernames are case-sensitive.
    """
    found = connection.execute(
        select(_user.username).where(_user_condition(name, domain))
    ).scalars()
    names = [(column_to_field(each) or b"").decode("utf-8", "replace") for each in found]
    return names[0] if names and name not in names else ""


def _credential_columns(name: str, domain: str, realm: str, password: bytes) -> dict[str, str]:
    """Return the credential columns for a password: all HA1 hashes and an empty plaintext."""
    ha1, sha256, sha512t256 = compute_all_ha1s(name.encode(), realm.encode(), password)
    ha1b = compute_ha1(0, f"{name}@{domain}".encode(), realm.encode(), password)
    return {
        "password": "",
        "ha1": ha1.decode(),
        "ha1_sha256": sha256.decode(),
        "ha1_sha512t256": sha512t256.decode(),
        "ha1b": ha1b.decode(),
    }
