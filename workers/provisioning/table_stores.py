"""Domains, address groups, gateways and routes: the tables that the server loads as a whole.

Other tools write these tables too, with variant spellings such as the prefix "33 1". Each request
therefore derives the record ids from the rows, in the way the server does. Only routes are read selectively.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from heapq import nsmallest
from http import HTTPStatus
from ipaddress import ip_address
from typing import Any, ClassVar, Final

from sqlalchemy import Connection, bindparam, column, delete, insert, inspect, select, table, text, update

from proxy.features.auth.address_groups import AddressRow, parse_address_row
from proxy.gateways.routes import SORT_ALGORITHM_BY_WEIGHT, WeightedDestinationNames
from proxy.limits.bounds import MAX_GATEWAYS
from proxy.registrar.domains import normalize_domain
from proxy.shm.database_table_cache import pack_rows
from proxy.storage import schema
from proxy.storage.queries import encode_column_value
from workers.provisioning.edits import GATEWAY_ACCOUNT_PREFIX, FieldChanges, build_edit, compare_records
from workers.provisioning.gateway_fields import build_account, choose_set
from workers.provisioning.models import EMPTY_ROUTE_PREFIX_IN_URL, AddressGroup, Domain, Gateway, Route, Rule
from workers.provisioning.problems import ApiProblem, FieldPath, make_http_409_error, make_invalid_value_error
from workers.provisioning.route_ids import find_route_keys, read_group_ids, read_id_suffix, split_list_column
from workers.provisioning.store import (
    ApiWriteOperation,
    BodyT,
    ChangedRecords,
    ProvisioningRecordStore,
    RecordJson,
    RecordPage,
    read_route_prefix,
)
from workers.settings.sections import Config
from workers.storage import gateway_rows
from workers.storage.gateway_accounts import NO_ACCOUNT, GatewayAccount, has_account_table, read_accounts, write_account
from workers.storage.gateway_rows import read_text_column
from workers.storage.prefix_search import build_prefix_query
from workers.storage.query_handlers import ADDRESS_COLUMNS, DOMAIN_COLUMNS
from workers.storage.row_writer import dialect_family, split_into_write_chunks

_MAX_ADDRESS_GROUP_ID: Final = 65_535
_MAX_URI_CHARS: Final = 128  # the width of `dr_gateways_table.address`
_MAX_GWLIST_CHARS: Final = 255  # the width of `dr_rules_table.gwlist`
_MAX_PREFIX_SEARCHES: Final = 50  # per request; a larger batch reads the whole table once
_GATEWAY_PROBE_MODES: Final = ("never", "while_down", "always")  # indexed by `probe_mode`

Row = dict[str, Any]


class SqlTableRepository(ProvisioningRecordStore[BodyT]):
    """Base class for provisioning API access to a table that is read as a whole, such as `domain`
    or `dr_rules`. One API record may consist of several rows.
    """

    kind: ClassVar[str]  # in the change log
    account_prefix: ClassVar[str | None] = None  # makes a record's id its account there; None if it has no account
    primary_key_column: ClassVar[str] = "id"
    # a column that Kamailio's table of this name lacks
    column_missing_in_kamailio: ClassVar[str] = ""
    # If set, the columns that the server copies into a shared list of `[storage] list_bytes`.
    columns_copied_to_shared_memory: ClassVar[Sequence[str]] = ()

    def __init__(self, connection: Connection, config: Config, changes: ChangedRecords) -> None:
        super().__init__(connection, config, changes)
        no_rows = connection.execute(text(f"SELECT * FROM {self.table_name} WHERE 1 = 0"))
        self._columns = tuple(no_rows.keys())
        no_rows.close()
        if self.column_missing_in_kamailio and self.column_missing_in_kamailio not in self._columns:
            detail = f"Table {self.table_name} does not have the columns of OpenSIPS 3."
            raise ApiProblem(HTTPStatus.CONFLICT, detail)
        self._table = table(self.table_name, *map(column, self._columns))
        self._rows_by_record_id: defaultdict[str, list[Row]] = defaultdict(list)
        self._loaded_row_ids: set[Any] = set()
        self._has_all_rows = False

    def load_record(self, record_id: str) -> bool:
        """Load at least the rows of one record, and return True if it exists."""
        self._load_all_rows()
        return record_id in self._rows_by_record_id

    def _load_all_rows(self) -> None:
        if not self._has_all_rows:
            self._has_all_rows = True
            self._add_rows(_read_rows(self.connection, self.table_name))

    def _add_rows(self, rows: Iterable[Row]) -> None:
        for row in rows:
            if row[self.primary_key_column] in self._loaded_row_ids:
                continue
            self._loaded_row_ids.add(row[self.primary_key_column])
            with suppress(ValueError):  # the server ignores this row too; `db check` reports it
                for record_id in self.api_ids_of_database_row(row):
                    self._rows_by_record_id[record_id].append(row)

    @abstractmethod
    def api_ids_of_database_row(self, row: Row) -> Iterable[str]:
        """Return the ids of the API records that a database row belongs to. Raise ValueError if the row is invalid."""

    @abstractmethod
    def rows_to_record(self, rows: list[Row]) -> RecordJson:
        """Convert the database rows of one record to the fields of its API response."""

    @abstractmethod
    def record_to_rows(self, entry: ApiWriteOperation[BodyT]) -> list[Row]:
        """Convert an API record to the database rows that store it."""

    def pop_cached_rows_by_record_id(self, record_id: str) -> list[Row]:
        """Return the database rows of an API record and remove them from this object's cache. The
        caller then overwrites or deletes those rows.
        """
        return sorted(self._rows_by_record_id.pop(record_id, []), key=lambda row: row[self.primary_key_column])

    def get(self, record_id: str) -> RecordJson | None:
        """Return the record with this id, or None if it does not exist."""
        return self._render(record_id) if self.load_record(record_id) else None

    def _render(self, record_id: str) -> RecordJson:
        rows = sorted(self._rows_by_record_id[record_id], key=lambda row: row[self.primary_key_column])
        return {"id": record_id, **self.rows_to_record(rows)}

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` records that follow the id `after`, sorted by id as text."""
        self._load_all_rows()
        ids = sorted(item for item in self._rows_by_record_id if item > after)
        items = [document for item in ids[:limit] if (document := self.get(item))]
        return RecordPage(items, ids[limit - 1] if len(ids) > limit else None)

    def put(self, entries: Sequence[ApiWriteOperation[BodyT]]) -> int:
        """Create or replace API records and return how many were new. Existing rows are updated in
        place, so they keep their row ids and any columns that the API does not know.
        """
        for entry in entries:
            self.note_edit(entry.id, entry)
        return self.write_rows(entries)

    def note_edit(self, record_id: str, entry: ApiWriteOperation[BodyT] | None) -> None:
        """Note how a write, or with None a deletion, is about to change a record."""
        old = self.get(record_id)
        fields = self.compare_with_entry(record_id, old, entry)
        if fields or (old is None) != (entry is None):
            verb = "add" if old is None else "remove" if entry is None else "change"
            account = "" if self.account_prefix is None else self.account_prefix + record_id
            self.changed_records.edits.add(build_edit(verb, self.kind, record_id, account, fields))

    def compare_with_entry(
        self, record_id: str, old: RecordJson | None, entry: ApiWriteOperation[BodyT] | None
    ) -> FieldChanges:
        """Return the fields that a write changes in the stored record `old`."""
        return compare_records(old, entry and self.rows_to_record(self.record_to_rows(entry)))

    def write_rows(self, entries: Sequence[ApiWriteOperation[BodyT]]) -> int:
        """Store records like `put`, but note no edits."""
        created_count = sum(not self.load_record(entry.id) for entry in entries)
        changed: list[tuple[Row, Row]] = []
        surplus_rows: list[Row] = []
        new_rows: list[Row] = []
        for entry in entries:
            rows = [
                self._adapt_row_to_table_columns(row, entry.location_in_batch) for row in self.record_to_rows(entry)
            ]
            old_rows = self.pop_cached_rows_by_record_id(entry.id)
            pairs = zip(old_rows, rows, strict=False)
            changed += [(old, new) for old, new in pairs if old | new != old]
            surplus_rows += old_rows[len(rows) :]
            new_rows += rows[len(old_rows) :]
        self._delete_rows(surplus_rows)
        self._update_rows(changed)
        if new_rows:
            self.connection.execute(insert(self._table), new_rows)
        if entries and self.columns_copied_to_shared_memory:
            self._check_rows_fit_in_shared_memory()
        self.changed_records.table = self.table_name
        return created_count

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete the database rows of an API record, and return False if the record does not exist.
        `error_field_path` is the id's position in a batch request, for error messages.
        """
        exists = self.load_record(record_id)
        self.note_edit(record_id, None)
        self._delete_rows(self.pop_cached_rows_by_record_id(record_id))
        self.changed_records.table = self.table_name
        return exists

    def _update_rows(self, changes: list[tuple[Row, Row]]) -> None:
        """Apply (row, new values) pairs in the database. All pairs must set the same columns."""
        if changes:
            is_row = self._table.c[self.primary_key_column] == bindparam("row_id")
            values = [new | {"row_id": old[self.primary_key_column]} for old, new in changes]
            self.connection.execute(update(self._table).where(is_row), values)
        for old, new in changes:
            old.update(new)

    def _delete_rows(self, rows: list[Row]) -> None:
        for keys in split_into_write_chunks([row[self.primary_key_column] for row in rows]):
            is_listed = self._table.c[self.primary_key_column].in_(keys)
            self.connection.execute(delete(self._table).where(is_listed))

    def _adapt_row_to_table_columns(self, row: Row, path: FieldPath) -> Row:
        """Return `row` without the columns that the table lacks because it has another schema version.

        Raise a 409 `ApiProblem` if that would discard a non-default value. `path` is the record's
        position in the request body, for the error message.
        """
        for name in row.keys() - self._columns:
            default = getattr(schema.METADATA.tables[self.table_name].c[name].server_default, "arg", "")
            if str(row[name]) != default:
                raise make_http_409_error((*path, name), f"table {self.table_name} has no column {name}")
        return {name: value for name, value in row.items() if name in self._columns}

    def _check_rows_fit_in_shared_memory(self) -> None:
        """Reject a write that would make the table too large for the server's shared-memory copy of
        it (`[storage] list_bytes`).
        """
        rows = _read_rows(self.connection, self.table_name)
        fields = [[encode_column_value(row.get(name)) for name in self.columns_copied_to_shared_memory] for row in rows]
        if len(pack_rows(fields)) > self.config.storage.list_bytes:
            raise make_http_409_error((), f"table {self.table_name} would exceed [storage] list_bytes")


class DomainStore(SqlTableRepository[Domain]):
    """Reads and writes SIP domains in the database table `domain`."""

    table_name = kind = "domain"
    account_prefix = ""
    columns_copied_to_shared_memory = DOMAIN_COLUMNS

    @staticmethod
    def normalize_record_id(record_id: str, config: Config) -> str:
        """Return the domain in lower case and without a trailing dot."""
        return normalize_domain(record_id.encode()).decode()

    def api_ids_of_database_row(self, row: Row) -> Iterable[str]:
        """Return the API id of the record that a `domain` row belongs to, which is the domain name."""
        return [self.normalize_record_id(read_text_column(row, "domain"), self.config)]

    def rows_to_record(self, rows: list[Row]) -> RecordJson:
        """Convert a domain's database row to the fields of its API response."""
        row = rows[0]
        return {
            "accept_subdomain": read_text_column(row, "accept_subdomain") not in ("", "0"),
            "attrs": read_text_column(row, "attrs"),
        }

    def record_to_rows(self, entry: ApiWriteOperation[Domain]) -> list[Row]:
        """Convert a domain from the API to its `domain` table row, returned as a one-element list."""
        body = entry.body
        subdomains = int(body.accept_subdomain)
        return [{"domain": entry.id, "attrs": body.attrs, "accept_subdomain": subdomains}]


class AddressStore(SqlTableRepository[AddressGroup]):
    """Reads and writes groups of trusted addresses in the database table `address`."""

    table_name = "address"
    kind = "address group"
    column_missing_in_kamailio = "ip"
    columns_copied_to_shared_memory = ADDRESS_COLUMNS

    @staticmethod
    def normalize_record_id(record_id: str, config: Config) -> str:
        """Return the id of an address group after checking that this group number fits its database column."""
        if int(record_id) > _MAX_ADDRESS_GROUP_ID:
            raise ValueError(f"the highest group number is {_MAX_ADDRESS_GROUP_ID}")
        return record_id

    def api_ids_of_database_row(self, row: Row) -> Iterable[str]:
        """Return the API id of the address group that an `address` row belongs to, which is its
        group number, as a one-element list.
        """
        return [str(_parse_address(row).group)]

    def rows_to_record(self, rows: list[Row]) -> RecordJson:
        """Convert the `address` rows of one address group to the fields of its API response."""
        addresses = []
        for entry in map(_parse_address, rows):
            ip = ip_address(entry.ip)
            ip = getattr(ip, "ipv4_mapped", None) or ip  # as the mask counts the IPv4 bits only
            addresses.append(
                {
                    "ip": str(ip) if entry.mask == ip.max_prefixlen else f"{ip}/{entry.mask}",
                    "port": entry.port,
                    "proto": entry.proto,
                    "pattern": entry.pattern,
                    "context_info": entry.context_info,
                }
            )
        return {"addresses": addresses}

    def record_to_rows(self, entry: ApiWriteOperation[AddressGroup]) -> list[Row]:
        """Return one row per address, with the CIDR prefix length in the column `mask`."""
        rows = []
        for address in entry.body.addresses:
            row = {"grp": int(entry.id), **address.model_dump()}
            parsed = _parse_address(row)
            rows.append(row | {"ip": parsed.ip, "mask": parsed.mask})
        return rows


def _parse_address(row: Row) -> AddressRow:
    return parse_address_row([read_text_column(row, name).encode() for name in ADDRESS_COLUMNS])[0]


class GatewayStore(SqlTableRepository[Gateway]):
    """Reads and writes gateways in the database tables `dr_gateways` and `sipherd_gateways`."""

    table_name = "dr_gateways"
    kind = "gateway"
    account_prefix = GATEWAY_ACCOUNT_PREFIX
    column_missing_in_kamailio = "state"

    def api_ids_of_database_row(self, row: Row) -> Iterable[str]:
        """Return the API id of the record that a `dr_gateways` row belongs to, which is the gateway name."""
        return [read_text_column(row, "gwid")]

    @cached_property
    def accounts(self) -> dict[str, GatewayAccount]:
        """The stored accounts by gateway name."""
        return read_accounts(self.connection)

    def get(self, record_id: str) -> RecordJson | None:
        """Return a gateway without its password, or None."""
        record = super().get(record_id)
        return record and record | self.accounts.get(record_id, NO_ACCOUNT).describe()

    def compare_with_entry(
        self, record_id: str, old: RecordJson | None, entry: ApiWriteOperation[Gateway] | None
    ) -> FieldChanges:
        """Return the fields that a write changes, among them the password."""
        account = NO_ACCOUNT if entry is None else self._build_account(entry)
        fields = compare_records(old, entry and self.rows_to_record(self.record_to_rows(entry)) | account.describe())
        is_same_password = account.password == self.accounts.get(record_id, NO_ACCOUNT).password
        return fields if is_same_password else fields | {"password": None}

    def _build_account(self, entry: ApiWriteOperation[Gateway]) -> GatewayAccount:
        return build_account(entry, self.accounts.get(entry.id, NO_ACCOUNT), self.config)

    def _write_account(self, name: str, account: GatewayAccount, location: FieldPath) -> None:
        if account != self.accounts.get(name, NO_ACCOUNT):
            if not has_account_table(self.connection):
                reason = f"the database has no table {schema.gateway_accounts_table.name}: run `sipherd db upgrade`"
                raise make_http_409_error(location, reason)
            write_account(self.connection, name, account)
            self.accounts[name] = account

    def rows_to_record(self, rows: list[Row]) -> RecordJson:
        """Convert a gateway's `dr_gateways` row to the fields of its API response."""
        row = rows[0]
        mode = read_text_column(row, "probe_mode")
        return {
            "address": read_text_column(row, "address"),
            "enabled": read_text_column(row, "state") != str(gateway_rows.OPENSIPS_GATEWAY_STATE_INACTIVE),
            "strip": row.get("strip") or 0,
            "prefix": read_text_column(row, "pri_prefix"),
            "probe": _GATEWAY_PROBE_MODES[int(mode)] if mode in ("0", "1") else "always",
            **{name: read_text_column(row, name) for name in ("socket", "attrs", "description")},
        }

    def record_to_rows(self, entry: ApiWriteOperation[Gateway]) -> list[Row]:
        """Convert a gateway from the API to its `dr_gateways` row, returned as a one-element list."""
        body = entry.body
        if len(body.address) > _MAX_URI_CHARS:
            raise make_invalid_value_error(
                (*entry.location_in_batch, "address"), f"exceeds {_MAX_URI_CHARS} characters with sip:"
            )
        probe = "always" if choose_set(body, self.config) and "probe" not in body.model_fields_set else body.probe
        row = body.model_dump(include={"address", "strip", "socket", "attrs", "description"})
        return [
            row
            | {
                "gwid": entry.id,
                "state": 0 if body.enabled else gateway_rows.OPENSIPS_GATEWAY_STATE_INACTIVE,
                "pri_prefix": body.prefix,
                "probe_mode": _GATEWAY_PROBE_MODES.index(probe),
            }
        ]

    def put(self, entries: Sequence[ApiWriteOperation[Gateway]]) -> int:
        """Write gateways; reject the request if the server could then no longer load the table."""
        added_ids = {entry.id for entry in entries if not self.load_record(entry.id)}
        if added_ids:
            names = {*added_ids, *self._rows_by_record_id, *_carrier_names(self.connection)}
            names.update(name for gateway in self.config.gateways.values() for name in gateway.members)
            if len(names) > MAX_GATEWAYS:
                raise make_http_409_error((), f"a node supports at most {MAX_GATEWAYS:,} gateways and carriers")
        created_count = super().put(entries)
        for entry in entries:
            self._write_account(entry.id, self._build_account(entry), entry.location_in_batch)
        return created_count

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete a gateway, unless a route or a carrier uses it."""
        if self.load_record(record_id) and (user := self._referrer_description_by_gateway.get(record_id)):
            raise make_http_409_error(error_field_path, f"gateway {record_id} is used by {user}")
        exists = super().delete(record_id, error_field_path)
        self._write_account(record_id, NO_ACCOUNT, error_field_path)
        return exists

    @cached_property
    def _referrer_description_by_gateway(self) -> dict[str, str]:
        """For each gateway that is in use, a description of one route or carrier that uses it."""
        usage = {}
        for row in _read_rows_if_table_exists(self.connection, "dr_carriers"):
            for name, _ in _split_gwlist(row):
                usage[name] = f"carrier {read_text_column(row, 'carrierid')}"
        for row in _read_one_rule_per_gwlist(self.connection):
            for name, _ in _split_gwlist(row):
                usage[name] = f"route {row['groupid']}/{row['prefix'] or EMPTY_ROUTE_PREFIX_IN_URL}"
        return usage


class RouteStore(SqlTableRepository[Route]):
    """Reads and writes routes in the database table `dr_rules`, where one row can belong to several routing groups."""

    table_name = "dr_rules"
    kind = "route"
    column_missing_in_kamailio = "sort_alg"
    primary_key_column = "ruleid"
    _search_count = 0

    def load_record(self, record_id: str) -> bool:
        """Load the rows with a route's prefix, and return True if the route exists."""
        self._search_count += 1
        if self._has_all_rows or self._search_count > _MAX_PREFIX_SEARCHES:
            return super().load_record(record_id)
        result = self.connection.execute(
            *build_prefix_query(read_route_prefix(record_id), self.connection.dialect.name)
        )
        self._add_rows(map(dict, result.mappings()))
        return record_id in self._rows_by_record_id

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` routes that follow the id `after`."""
        spellings = find_route_keys(self.connection, after, limit + 1)
        ids = nsmallest(limit + 1, {record_id for record_id, _ in spellings})
        wanted = {spelling for record_id, spelling in spellings if record_id <= ids[-1]}
        prefix_column = self._table.c.prefix
        conditions = [prefix_column.in_(each) for each in split_into_write_chunks([*wanted - {None}])]
        for condition in conditions + ([prefix_column.is_(None)] if None in wanted else []):
            self._add_rows(map(dict, self.connection.execute(select(self._table).where(condition)).mappings()))
        items = [self._render(each) for each in ids[:limit] if each in self._rows_by_record_id]
        return RecordPage(items, ids[limit - 1] if len(ids) > limit else None)

    def api_ids_of_database_row(self, row: Row) -> Iterable[str]:
        """Return the API ids of the routes that a `dr_rules` row belongs to: one
        "GROUP/PREFIX" for each routing group that the row lists.
        """
        prefix = read_id_suffix(row)
        _rule_priority(row)  # raises for a row that `rows_to_record` could not convert
        return {f"{group}/{prefix}" for group in read_group_ids(row)}

    def pop_cached_rows_by_record_id(self, record_id: str) -> list[Row]:
        """Detach a route from its `dr_rules` rows, and return the rows that the caller must overwrite or delete.

        A row that other routing groups also use is not returned. It stays in the database, and this
        route's group is removed from its `groupid` column.
        """
        group, own_rows = int(record_id.partition("/")[0]), []
        for row in super().pop_cached_rows_by_record_id(record_id):
            if other_groups := [item for item in read_group_ids(row) if item != group]:
                self._update_rows([(row, {"groupid": ",".join(map(str, other_groups))})])
            else:
                own_rows.append(row)
        return own_rows

    def rows_to_record(self, rows: list[Row]) -> RecordJson:
        """Convert the `dr_rules` rows of one route to the fields of its API response."""
        rules = [
            {
                "gateways": [{"name": name, "weight": weight} for name, weight in _split_gwlist(row)],
                "order": "weight"
                if read_text_column(row, "sort_alg").upper() == SORT_ALGORITHM_BY_WEIGHT
                else "listed",
                "priority": _rule_priority(row),
                **{name: read_text_column(row, name) for name in ("timerec", "attrs", "description")},
            }
            for row in rows
        ]
        return {"rules": rules}

    def record_to_rows(self, entry: ApiWriteOperation[Route]) -> list[Row]:
        """Convert a route from the API to `dr_rules` rows, one for each of its rules."""
        group, _, prefix = entry.id.partition("/")
        return [
            {
                "groupid": group,
                "prefix": "" if prefix == EMPTY_ROUTE_PREFIX_IN_URL else prefix,
                "gwlist": self._format_gwlist(rule, (*entry.location_in_batch, "rules", index, "gateways")),
                "sort_alg": SORT_ALGORITHM_BY_WEIGHT if rule.order == "weight" else "N",
                **rule.model_dump(include={"priority", "timerec", "attrs", "description"}),
            }
            for index, rule in enumerate(entry.body.rules)
        ]

    def list_ids_in_group(self, group: int) -> set[str]:
        """Return the ids of all routes of a routing group."""
        self._load_all_rows()
        return {record_id for record_id in self._rows_by_record_id if record_id.startswith(f"{group}/")}

    def delete_routes(self, record_ids: Iterable[str]) -> None:
        """Delete many routes with few statements. Call `list_ids_in_group` first."""
        self._delete_rows([row for record_id in record_ids for row in self.pop_cached_rows_by_record_id(record_id)])

    def has_same_rows(self, entry: ApiWriteOperation[Route]) -> bool:
        """Return True if a route is stored as `put` would store it."""
        stored = self._rows_by_record_id[entry.id] if self.load_record(entry.id) else []
        if len(stored) != len(entry.body.rules):
            return False
        pairs = zip(sorted(stored, key=lambda row: row["ruleid"]), self.record_to_rows(entry), strict=True)
        return all((old.get(name) or "") == (value or "") for old, new in pairs for name, value in new.items())

    def _format_gwlist(self, rule: Rule, path: FieldPath) -> str:
        for index, destination in enumerate(rule.gateways):
            if destination.name not in self._gateway_and_carrier_names:
                raise make_http_409_error((*path, index, "name"), f"gateway {destination.name} does not exist")
        gwlist = ",".join(
            destination.name if destination.weight == 1 else f"{destination.name}={destination.weight}"
            for destination in rule.gateways
        )
        if len(gwlist) > _MAX_GWLIST_CHARS:
            raise make_invalid_value_error(path, f"the names and weights exceed {_MAX_GWLIST_CHARS} characters")
        return gwlist

    @cached_property
    def _gateway_and_carrier_names(self) -> set[str]:
        """The names of all gateways and carriers that a routing rule may refer to."""
        gateways = _read_rows(self.connection, "dr_gateways")
        return {read_text_column(row, "gwid") for row in gateways} | _carrier_names(self.connection)


def _rule_priority(row: Row) -> int:
    return int(read_text_column(row, "priority") or 0)


def _split_gwlist(row: Row) -> WeightedDestinationNames:
    """Return the names and weights in a row's `gwlist`. A malformed weight counts as 1."""
    destinations = []
    for part in split_list_column(row, "gwlist"):
        name, _, weight = map(str.strip, part.partition("="))
        destinations.append((name, int(weight) if weight.isdecimal() else 1))
    return destinations


def _carrier_names(connection: Connection) -> set[str]:
    return {f"#{read_text_column(row, 'carrierid')}" for row in _read_rows_if_table_exists(connection, "dr_carriers")}


def _read_one_rule_per_gwlist(connection: Connection) -> Iterable[Row]:
    if not inspect(connection).has_table("dr_rules"):
        return ()
    # MySQL's usual collations would group the names that differ in case.
    gwlist = "BINARY gwlist" if dialect_family(connection.dialect) == "mysql" else "gwlist"
    newest = f"SELECT max(ruleid) AS ruleid FROM dr_rules GROUP BY {gwlist}"
    query = f"SELECT dr_rules.* FROM ({newest}) AS newest JOIN dr_rules USING (ruleid) ORDER BY ruleid"
    return map(dict, connection.execute(text(query)).mappings().all())


def _read_rows_if_table_exists(connection: Connection, name: str) -> Iterable[Row]:
    return _read_rows(connection, name) if inspect(connection).has_table(name) else ()


def _read_rows(connection: Connection, name: str) -> list[Row]:
    """Return all rows of a table, with whichever columns it has."""
    result = connection.execute(text(f"SELECT * FROM {name}"))
    columns = tuple(result.keys())
    return [dict(zip(columns, values, strict=True)) for values in result]
