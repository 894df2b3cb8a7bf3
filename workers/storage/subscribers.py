"""Reads and writes the `subscriber` table for `sipherd db` and the provisioning API.

Only hashes are stored, unless the server needs the plaintext password (`calculate_ha1`).
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import groupby
from typing import Any, Final, NamedTuple

from sqlalchemy import (
    ColumnElement,
    Connection,
    Executable,
    RowMapping,
    and_,
    bindparam,
    delete,
    insert,
    inspect,
    literal_column,
    select,
    update,
)
from sqlalchemy.dialects import mysql

from proxy.errors import SipherdError
from proxy.limits.bounds import MAX_AOR_BYTES, MAX_PASSWORD_BYTES
from proxy.registrar.domains import Domains, normalize_domain
from proxy.sip.digest import compute_all_ha1s, compute_ha1
from proxy.storage import schema
from workers.settings.sections import Config
from workers.storage.aliases import (
    UserAddress,
    address_in_row,
    aliases_of,
    column_text,
    has_table,
    is_same_address,
    read_rows_by_name,
)
from workers.storage.query_handlers import (
    ALL_SUBSCRIBERS_QUERY,
    build_domain_condition,
    build_domains_query,
    domain_patterns,
    domain_sql_condition,
    row_to_fields,
)
from workers.storage.row_writer import dialect_family, split_into_write_chunks
from workers.storage.setup import read_database

# hex digits
DIGEST_HEX_LENGTH_BY_COLUMN: Final = {"ha1": 32, "ha1_sha256": 64, "ha1_sha512t256": 64, "ha1b": 32}
MAX_NAME_CHARS: Final = 64  # the width of the columns `username` and `domain`
ROWS_PER_STATEMENT: Final = 2_000  # per statement
UNSERVED_DOMAIN_REMEDY: Final = "add it to [node] domains or to the table domain"

CREDENTIAL_COLUMNS: Final = ("password", *DIGEST_HEX_LENGTH_BY_COLUMN)

_subscriber_columns = schema.subscriber_table.c
# The order makes SQLite use the index that has the domain, so that it does not read every tenant's row of an extension.
_SELECT_USER: Final = ALL_SUBSCRIBERS_QUERY.where(
    _subscriber_columns.username == bindparam("name"), build_domain_condition(_subscriber_columns.domain)
).order_by(_subscriber_columns.domain)
_LOCK_USERS: Final = ALL_SUBSCRIBERS_QUERY.where(
    _subscriber_columns.username.in_(bindparam("names", expanding=True))
).with_for_update()
_UPDATE_ROW: Final = update(schema.subscriber_table).where(_subscriber_columns.id == bindparam("row_id"))

Row = Mapping[Any, Any]
# Takes a user's position in the batch, the stored row and the new credential columns. For a new user, the row has only
# the names of the table's columns. Returns the other columns that change.
RowEditor = Callable[[int, Row, Row], Row]


class SubscriberUpdate(NamedTuple):
    """A user to write to the `subscriber` table: name, domain, and the credentials (password or HA1
    hashes) by column name.

    If the given columns already have these values, the row is left alone. Otherwise they are
    written and the other credential columns are cleared.
    """

    name: str
    domain: str
    credentials: dict[str, str]
    may_lack_credentials: bool = False  # for a trunk, which its source address authenticates, or a group


class SubscriberWriteResult(enum.Enum):
    """Whether writing a user to the `subscriber` table added a row, changed it or left it unchanged."""

    ADDED = "added"
    CHANGED = "changed"
    UNCHANGED = "unchanged"


class InvalidSubscriberError(SipherdError):
    """Raised when a user cannot be stored in the `subscriber` table.

    `position_in_batch` is the user's position in the list being written, and `field` names the
    invalid field.
    """

    def __init__(self, position_in_batch: int, field: str, reason: str) -> None:
        super().__init__(reason)
        self.position_in_batch, self.field = position_in_batch, field


def local_domains(config: Config) -> tuple[str, ...]:
    """Return the local domains; the first is the default for users given without a domain."""
    return config.node.domains or (config.listen.udp[0].host,)


def read_served_domains(config: Config, url: str) -> Domains:
    """Return the configured domains together with those in a database's `domain` table, if it has one."""
    return read_database(url, lambda connection: list_served_domains(connection, config))


def list_served_domains(connection: Connection, config: Config) -> Domains:
    """Return what `read_served_domains` does, within a transaction."""
    domains = Domains(domain.encode() for domain in local_domains(config))
    if has_table(connection, schema.domain_table):
        domains.load_rows([row_to_fields(row) for row in connection.execute(build_domains_query([]))])
    return domains


def parse_user_at_domain(user: str, domains: Sequence[str]) -> tuple[str, str]:
    """Parse USER@DOMAIN into (username, domain).

    A bare USER, or a user at this server's own address, belongs to the first domain.
    """
    name, at_sign, domain = user.removeprefix("sip:").rpartition("@")
    if not at_sign:
        name, domain = domain, domains[0]
    domain = _canonical_domain(domain, tuple(domains))
    if not name or not domain or len(user.encode()) > MAX_AOR_BYTES:
        raise SipherdError(f'"{user}" is not a valid user: write alice@example.com')
    if any(character in name + domain for character in '"\\ ') or not (name + domain).isprintable():
        raise SipherdError(f'"{user}" contains a character that is not allowed in a SIP user name or domain')
    return name, domain


def parse_stored_user(user: str, domains: Sequence[str]) -> tuple[str, str]:
    """Parse a user like `parse_user_at_domain`, but accept USER@ for a row whose domain is empty."""
    if user.endswith("@"):
        return parse_user_at_domain(user + domains[0], domains)[0], ""
    return parse_user_at_domain(user, domains)


@lru_cache(maxsize=1_024)
def _canonical_domain(domain: str, domains: tuple[str, ...]) -> str:
    served_domains = Domains([item.encode() for item in domains])
    local_domain = served_domains.local_domain_for_host(domain.lower().encode())
    return (local_domain or normalize_domain(domain.encode())).decode()


def build_password_update(name: str, domain: str, realm: str, password: str, store_plaintext: bool) -> SubscriberUpdate:
    """Build the `SubscriberUpdate` that sets a user's password, with its HA1 hashes.

    Raise SipherdError if the password is empty or too long.
    """
    secret = password.encode()
    if not 0 < len(secret) <= MAX_PASSWORD_BYTES:
        raise SipherdError(f"a password must have 1 to {MAX_PASSWORD_BYTES} bytes")
    credentials = _credential_columns(name, domain, realm, secret)
    if store_plaintext:
        credentials["password"] = password
    return SubscriberUpdate(name, domain, credentials)


def find_user(connection: Connection, name: str, domain: str) -> RowMapping | None:
    """Return a user's row, or None. The name is case-sensitive even if the database is not."""
    rows = connection.execute(_SELECT_USER, {"name": name, **domain_patterns(domain)}).mappings()
    return next((row for row in rows.all() if column_text(row["username"]) == name), None)


def lock_user(connection: Connection, name: str, domain: str) -> None:
    """Make other writers of a user's row wait until this transaction ends. SQLite ignores `FOR UPDATE`."""
    statement = update(schema.subscriber_table).where(_user_condition(name, domain))
    connection.execute(statement.values(username=_subscriber_columns.username))


def delete_user(connection: Connection, name: str, domain: str) -> list[UserAddress]:
    """Delete a user with its `dbaliases` and `uri` rows.

    Return the user's address and its aliases, or [] if the user does not exist.
    """
    if _conflicting_username(connection, name, domain):
        return []
    removal = delete(schema.subscriber_table).where(_user_condition(name, domain))
    if not connection.execute(removal).rowcount:
        return []
    addresses = [(name, domain), *aliases_of(connection, (name, domain))]
    for table in (schema.dbaliases_table, schema.uri_table):
        if has_table(connection, table):
            columns = table.c
            is_same_user = and_(columns.username == name, domain_sql_condition(columns.domain, domain))
            connection.execute(delete(table).where(is_same_user))
    return addresses


def describe_missing_column(column: str, sql_type: str = "SMALLINT") -> str:
    """Return the error message for a missing column. `sipherd db upgrade` never alters Kamailio's table."""
    return (
        f"table subscriber has no column {column}: run `sipherd db upgrade`, "
        f"or in Kamailio's database `ALTER TABLE subscriber ADD {column} {sql_type}`"
    )


def write_users(
    connection: Connection,
    users: Sequence[SubscriberUpdate],
    needs_plaintext: bool,
    use_domain: bool = True,
    edit_row: RowEditor = lambda *_: {},
) -> list[SubscriberWriteResult]:
    """Add or change users, and return the outcome for each. Their rows stay locked until the transaction ends.

    `users` must not contain the same user twice. `needs_plaintext` is the value of `[auth]
    calculate_ha1`: if it is True, a user with hashes but no plaintext password is rejected.
    A new user must not have the name of another user's alias; without `use_domain`, in any domain.

    If InvalidSubscriberError is raised, the caller must roll the transaction back.
    """
    outcomes: list[SubscriberWriteResult] = []
    # Work in chunks, because the database ends a transaction that is idle for some seconds.
    for chunk in split_into_write_chunks(users, ROWS_PER_STATEMENT):
        writer = _SubscriberBatchWriter(connection, chunk, needs_plaintext, use_domain, edit_row)
        outcomes += [writer.queue_insert_or_update(index, user) for index, user in enumerate(chunk, len(outcomes))]
        writer.flush()
    return outcomes


class _SubscriberBatchWriter:
    """Compares users with their stored rows, and collects the rows to insert and to update."""

    def __init__(
        self,
        connection: Connection,
        users: Sequence[SubscriberUpdate],
        needs_plaintext: bool,
        use_domain: bool,
        edit_row: RowEditor,
    ) -> None:
        self._connection, self._needs_plaintext_passwords = connection, needs_plaintext
        self._use_domain, self._edit_row = use_domain, edit_row
        self._is_writing_only_one_user = len(users) == 1
        result = connection.execute(_LOCK_USERS, {"names": sorted({user.name for user in users})})
        self._empty_row = dict.fromkeys(result.keys())
        # Other schema versions lack some of the credential columns.
        self._blank_credentials = {name: "" for name in CREDENTIAL_COLUMNS if name in self._empty_row}
        self._stored_rows_by_user: dict[UserAddress, list[RowMapping]] = {}
        for row in result.mappings():
            self._stored_rows_by_user.setdefault(address_in_row(row), []).append(row)
        self._stored_users_casefolded = {(name.casefold(), domain) for name, domain in self._stored_rows_by_user}
        new_names = (user.name for user in users if (user.name, user.domain) not in self._stored_rows_by_user)
        self._aliases_by_name = read_rows_by_name(connection, schema.dbaliases_table.c.alias_username, new_names)
        self._rows_to_insert: list[dict[str, Any]] = []
        # by the names of the changed columns: the stored rows with their new values
        self._updates: dict[tuple[str, ...], list[tuple[Row, Row]]] = defaultdict(list)

    def queue_insert_or_update(self, index: int, user: SubscriberUpdate) -> SubscriberWriteResult:
        """Decide whether a user must be inserted, updated or left alone, and return that outcome.

        The rows to write are only collected here; `flush` writes them.
        """
        rows = self._stored_rows_by_user.get((user.name, user.domain), [])
        given = {name: value for name, value in user.credentials.items() if name in self._blank_credentials}
        if user.credentials and not given:
            raise InvalidSubscriberError(index, "ha1", "the table has no column for these hashes")
        credentials = {}
        if not rows or any(row[name] != value for row in rows for name, value in given.items()):
            if given or not user.may_lack_credentials:
                self._check_credentials(index, given)
            credentials = self._blank_credentials | given
        if not rows:
            self._reject_conflicting_username(index, user)
            self._reject_unavailable_address(index, (user.name, user.domain))
            values = self._edit_row(index, self._empty_row, credentials)
            self._rows_to_insert.append({"username": user.name, "domain": user.domain, **credentials, **values})
            return SubscriberWriteResult.ADDED
        changes = [(row, {**credentials, **self._edit_row(index, row, credentials)}) for row in rows]
        for row, values in changes:
            if values:
                self._updates[tuple(values)].append((row, values))
        return SubscriberWriteResult.CHANGED if any(each for _, each in changes) else SubscriberWriteResult.UNCHANGED

    def flush(self) -> None:
        """Execute the collected inserts and updates of `subscriber` rows."""
        for columns, changes in self._updates.items():
            self._connection.execute(*self._build_update(columns, changes))
        for _, rows in groupby(self._rows_to_insert, tuple):  # in order, and each statement with the same columns
            self._connection.execute(insert(schema.subscriber_table), [*rows])

    def _build_update(self, columns: Sequence[str], changes: list[tuple[Row, Row]]) -> tuple[Executable, list[Row]]:
        if len(changes) == 1 or dialect_family(self._connection.dialect) != "mysql":
            return _UPDATE_ROW, [{"row_id": row["id"], **values} for row, values in changes]
        # Its driver sends many INSERTs as one statement, but each UPDATE as a round trip.
        upsert = mysql.insert(schema.subscriber_table)
        rows: list[Row] = [{**{x: row[x] for x in ("id", "username", "domain")}, **values} for row, values in changes]
        return upsert.on_duplicate_key_update({name: upsert.inserted[name] for name in columns}), rows

    @cached_property
    def _password_column_width(self) -> int | None:
        if self._connection.dialect.name == "sqlite":
            return None
        types = {column["name"]: column["type"] for column in inspect(self._connection).get_columns("subscriber")}
        return getattr(types["password"], "length", None)

    def _check_credentials(self, index: int, credentials: dict[str, str]) -> None:
        password = credentials.get("password", "")
        if not credentials:
            raise InvalidSubscriberError(index, "password", "a new user needs a password, ha1 or no_password")
        if self._needs_plaintext_passwords and not password and any(credentials.values()):
            raise InvalidSubscriberError(index, "password", "[auth] calculate_ha1 needs the password itself")
        if password and (width := self._password_column_width) and len(password) > width:
            reason = f"the column password holds at most {width} characters"
            raise InvalidSubscriberError(index, "password", reason)
        if password.endswith(" ") and dialect_family(self._connection.dialect) == "mysql":
            raise InvalidSubscriberError(index, "password", "the column password drops trailing spaces")

    def _reject_unavailable_address(self, index: int, address: UserAddress) -> None:
        if not address[1]:
            raise InvalidSubscriberError(index, "id", "a new user needs a domain")
        for row in self._aliases_by_name.get(address[0].casefold(), ()):
            owner = address_in_row(row)
            if owner != address and is_same_address(address_in_row(row, "alias_"), address, self._use_domain):
                raise InvalidSubscriberError(index, "id", f"{'@'.join(address)} is an alias of {'@'.join(owner)}")

    def _reject_conflicting_username(self, index: int, user: SubscriberUpdate) -> None:
        """Raise InvalidSubscriberError if the database treats a new username as equal to an existing name.

        This happens with case-insensitive columns, for example. `index` is the user's position in
        the list being written, and is reported in the exception.

        When several users are written, the check is made only for names that match a stored name if
        case is ignored. The table's unique index catches the other conflicts.
        """
        name, domain = user.name, user.domain
        if not self._is_writing_only_one_user and (name.casefold(), domain) not in self._stored_users_casefolded:
            return
        if conflicting_name := _conflicting_username(self._connection, name, domain):
            reason = f"the database cannot distinguish {name}@{domain} from {conflicting_name}@{domain}"
            raise InvalidSubscriberError(index, "id", reason)


def list_subscribers(url: str, only_suspended: bool = False) -> list[str]:
    """Return all subscribers as user@domain, sorted by domain and name."""

    def operation(connection: Connection) -> list[str]:
        query = select(_subscriber_columns.username, _subscriber_columns.domain)
        if only_suspended and "suspended" not in connection.execute(ALL_SUBSCRIBERS_QUERY.limit(0)).keys():  # noqa: SIM118
            return []
        rows = connection.execute(query.where(literal_column("suspended") == 1) if only_suspended else query)
        users = sorted((normalize_domain(f"{domain}".encode()).decode(), name) for name, domain in rows)
        return [f"{name}@{domain}" for domain, name in users]

    return read_database(url, operation)


def _user_condition(name: str, domain: str) -> ColumnElement[bool]:
    return and_(_subscriber_columns.username == name, domain_sql_condition(_subscriber_columns.domain, domain))


def _conflicting_username(connection: Connection, name: str, domain: str) -> str:
    """Return another username that the database considers equal to `name`, or "".

    The database may ignore case, but SIP usernames are case-sensitive.
    """
    rows = connection.execute(select(_subscriber_columns.username).where(_user_condition(name, domain))).scalars()
    names = [column_text(item) for item in rows]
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
