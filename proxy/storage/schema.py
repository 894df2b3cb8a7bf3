"""The OpenSIPS 3.x table definitions, so that its databases and tools work unchanged.

Names, types, defaults and versions are those of OpenSIPS. Added columns are marked as optional,
because a database works without them. The SQLAlchemy metadata only
describes tables and opens no database; engines and drivers are in `workers/storage`.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    CHAR,
    BigInteger,
    Column,
    Connection,
    DateTime,
    Float,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    Numeric,
    SmallInteger,
    String,
    Table,
    Text,
    UniqueConstraint,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.event import listen
from sqlalchemy.sql import quoted_name
from sqlalchemy.types import UserDefinedType

METADATA: Final = MetaData()
NEVER_MODIFIED_TIMESTAMP: Final = "1900-01-01 00:00:01"
_MYSQL: Final = ("mysql", "mariadb")
POSTGRESQL: Final = "postgresql"
# OpenSIPS does not quote this name, so PostgreSQL folds it to lower case.
BINDING_URI_COLUMN_NAME: Final = quoted_name("binding_URI", quote=False)
_TABLE_OPTIONS: Final[dict[str, Any]] = {
    f"{dialect}_{option}": value
    for dialect in _MYSQL
    for option, value in (("engine", "InnoDB"), ("charset", "utf8mb4"))
}

_UNSIGNED_INT: Final = Integer().with_variant(mysql.INTEGER(unsigned=True), *_MYSQL)
# In PostgreSQL, the SMALLINT that OpenSIPS uses is signed and cannot hold ports above 32,767.
_UNSIGNED_SMALLINT: Final = (
    SmallInteger().with_variant(mysql.SMALLINT(unsigned=True), *_MYSQL).with_variant(Integer(), POSTGRESQL)
)
# SQLite auto-increments only columns declared INTEGER, which hold 63 bits.
_UNSIGNED_BIGINT: Final = (
    BigInteger().with_variant(mysql.BIGINT(unsigned=True), *_MYSQL).with_variant(Integer(), "sqlite")
)


class _RawSqliteDateTime(UserDefinedType[Any]):
    """An SQLite DATETIME column whose values are not converted, as it may hold any type."""

    cache_ok = True

    def get_col_spec(self, **_: Any) -> str:
        return "DATETIME"


class _UncastText(UserDefinedType[Any]):
    """A PostgreSQL TEXT column whose parameters have no cast, so that an operator may change its type to jsonb."""

    cache_ok = True

    def get_col_spec(self, **_: Any) -> str:
        return "TEXT"


_JSON_TEXT_TYPE: Final = Text().with_variant(_UncastText(), POSTGRESQL)
DATETIME_TYPE: Final = DateTime().with_variant(_RawSqliteDateTime(), "sqlite")
_FLOAT_2_DECIMALS: Final = Float().with_variant(mysql.FLOAT(10, 2), *_MYSQL)


def _id_column() -> Column[Any]:
    return Column("id", _UNSIGNED_INT, primary_key=True, autoincrement=True)


def _char_type(width: int) -> CHAR:
    """Return a CHAR type, or VARCHAR on PostgreSQL, which would pad a CHAR with spaces."""
    return CHAR(width).with_variant(String(width), POSTGRESQL)


def _text_column(name: str, width: int, default: str | None = "") -> Column[Any]:
    """Return a NOT NULL text column. With `default=None` it has no default value."""
    return Column(name, _char_type(width), nullable=False, server_default=default)


def _nullable_text_column(name: str, width: int) -> Column[Any]:
    return Column(name, _char_type(width), nullable=True)


def _number_column(name: str, default: int | None, column_type: Any = _UNSIGNED_INT) -> Column[Any]:
    server_default = None if default is None else str(default)
    return Column(name, column_type, nullable=False, server_default=server_default)


def _last_modified_column() -> Column[Any]:
    return Column("last_modified", DATETIME_TYPE, nullable=False, server_default=NEVER_MODIFIED_TIMESTAMP)


def _table(name: str, *parts: Any, **options: Any) -> Table:
    return Table(name, METADATA, *parts, **_TABLE_OPTIONS, **options)


version_table = _table(
    "version",
    Column("table_name", _char_type(32), primary_key=True),  # OpenSIPS has a unique index instead
    _number_column("table_version", 0),
)
location_table = _table(
    "location",
    Column("contact_id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=True),
    _text_column("username", 64),
    _nullable_text_column("domain", 64),
    Column("contact", Text, nullable=False),
    _nullable_text_column("received", 255),
    _nullable_text_column("path", 255),
    _number_column("expires", None),
    _number_column("q", 1, _FLOAT_2_DECIMALS),
    _text_column("callid", 255, "Default-Call-ID"),
    _number_column("cseq", 13, Integer),
    _last_modified_column(),
    _number_column("flags", 0, Integer),
    _nullable_text_column("cflags", 255),
    _text_column("user_agent", 255),
    _nullable_text_column("socket", 64),
    Column("methods", Integer, nullable=True),
    _nullable_text_column("sip_instance", 255),
    Column("kv_store", Text, nullable=True),
    _nullable_text_column("attr", 255),
    # not in OpenSIPS: sql-only mode queries by user
    Index("username_domain_idx", "username", "domain"),
)
dialog_table = _table(
    "dialog",
    Column("dlg_id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=False),
    _text_column("callid", 255, None),
    _text_column("from_uri", 255, None),
    _text_column("from_tag", 64, None),
    _text_column("to_uri", 255, None),
    _text_column("to_tag", 64, None),
    _nullable_text_column("mangled_from_uri", 255),
    _nullable_text_column("mangled_to_uri", 255),
    _text_column("caller_cseq", 11, None),
    _text_column("callee_cseq", 11, None),
    _number_column("caller_ping_cseq", None),
    _number_column("callee_ping_cseq", None),
    Column("caller_route_set", Text, nullable=True),
    Column("callee_route_set", Text, nullable=True),
    _nullable_text_column("caller_contact", 255),
    _nullable_text_column("callee_contact", 255),
    _text_column("caller_sock", 64, None),
    _text_column("callee_sock", 64, None),
    _number_column("state", None),
    _number_column("start_time", None),
    _number_column("timeout", None),
    Column("vars", LargeBinary, nullable=True),
    Column("profiles", Text, nullable=True),
    _nullable_text_column("script_flags", 255),
    _number_column("module_flags", 0),
    _number_column("flags", 0),
    _nullable_text_column("rt_on_answer", 64),
    _nullable_text_column("rt_on_timeout", 64),
    _nullable_text_column("rt_on_hangup", 64),
)
subscriber_table = _table(
    "subscriber",
    _id_column(),
    _text_column("username", 64),
    _text_column("domain", 64),
    _text_column("password", 25),
    _text_column("ha1", 64),
    _text_column("ha1_sha256", 64),
    _text_column("ha1_sha512t256", 64),
    Column("ha1b", _char_type(64), nullable=False, server_default="", info={"optional": True}),
    # NULL by default, so that a row has the same replication checksum with and without these columns
    Column("suspended", SmallInteger, nullable=True, info={"optional": True}),
    Column("pbx", SmallInteger, nullable=True, info={"optional": True}),
    Column("settings", _JSON_TEXT_TYPE, nullable=True, info={"optional": True}),  # a JSON object
    # lists, separated by spaces; not in `address`, because older versions would trust them there
    Column("addresses", Text, nullable=True, info={"optional": True}),
    Column("contacts", Text, nullable=True, info={"optional": True}),
    Column("display_name", _char_type(64), nullable=True, info={"optional": True, "any_type": True}),
    Column("public_number", _char_type(64), nullable=True, info={"optional": True}),  # one of the user's aliases
    Column("created_ms", BigInteger, nullable=True, info={"optional": True}),  # the Unix time of the user's creation
    UniqueConstraint("username", "domain", name="account_idx"),
    Index("username_idx", "username"),
)
# Not in OpenSIPS. `domain` would not do, because it lacks the configured domains, and may be Kamailio's table.
tenants_table = _table(
    "sipherd_tenants",
    _id_column(),
    _text_column("domain", 64, None),
    _nullable_text_column("name", 64),
    _nullable_text_column("number", 64),
    Column("suspended", SmallInteger, nullable=True),
    Column("settings", _JSON_TEXT_TYPE, nullable=True),  # a JSON object
    UniqueConstraint("domain", name="tenant_idx"),
    Index("tenant_number_idx", "number"),
)
# Not in OpenSIPS: the compressed parts of each carrier's rate deck (`workers/storage/rate_decks.py`).
rate_decks_table = _table(
    "sipherd_rate_decks",
    _id_column(),
    _text_column("part_key", 64, None),  # replication finds a row by the first column of its key alone
    _text_column("carrier", 64, None),
    _text_column("revision", 48, None),
    _number_column("part", None),
    _number_column("parts", None),
    _number_column("prefixes", None),
    _text_column("currency", 3),
    Column("data", Text, nullable=False),
    UniqueConstraint("part_key", name="rate_deck_part_idx"),
)
# Not in OpenSIPS: the set, credentials and limits of rows of `dr_gateways` (`workers/storage/gateway_accounts.py`).
gateway_accounts_table = _table(
    "sipherd_gateways",
    _id_column(),
    _text_column("gwid", 64, None),
    _text_column("gateway_set", 64),
    _text_column("username", 128),
    Column("password", String(256), nullable=False, server_default=""),
    _number_column("register_seconds", 0),
    _number_column("calls", 0),
    _number_column("priority", 1),
    _number_column("weight", 1),
    Column("sources", Text, nullable=False),  # networks, separated by spaces
    UniqueConstraint("gwid", name="gateway_account_idx"),
)
CHANGE_LOG_TEXT_WIDTHS: Final = {
    "tenant": 64,
    "kind": 16,
    "action": 64,
    "record_id": 255,
    "operator": 128,
    "interface": 16,
    "source": 64,
}
# Not in OpenSIPS: who has changed what (`workers/provisioning/change_log.py`).
change_log_table = _table(
    "sipherd_changes",
    Column("id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=False),
    _number_column("account_hash", None, _UNSIGNED_BIGINT),
    *(Column(name, String(width), nullable=False) for name, width in CHANGE_LOG_TEXT_WIDTHS.items()),
    Column("fields", Text, nullable=False),  # JSON
    Column("batch", _UNSIGNED_BIGINT, nullable=True),  # the order in which peers copy this database's entries
    Index("change_account_idx", "account_hash", "id"),
    Index("change_tenant_idx", "tenant", "id"),
    Index("change_kind_idx", "kind", "id"),
    Index("change_batch_idx", "batch", "id"),
)
# Not in OpenSIPS: the last batch of each peer's change log that this database has copied.
change_log_cursors_table = _table(
    "sipherd_changes_copied",
    Column("node", _UNSIGNED_INT, primary_key=True, autoincrement=False),
    _number_column("batch", None, _UNSIGNED_BIGINT),
)
uri_table = _table(
    "uri",
    _id_column(),
    _text_column("username", 64),
    _text_column("domain", 64),
    _text_column("uri_user", 64),
    _last_modified_column(),
    UniqueConstraint("username", "domain", "uri_user", name="uri_account_idx"),
)
dbaliases_table = _table(
    "dbaliases",
    _id_column(),
    _text_column("alias_username", 64),
    _text_column("alias_domain", 64),
    _text_column("username", 64),
    _text_column("domain", 64),
    UniqueConstraint("alias_username", "alias_domain", name="alias_idx"),
    Index("target_idx", "username", "domain"),
)
domain_table = _table(
    "domain",
    _id_column(),
    _text_column("domain", 64),
    _nullable_text_column("attrs", 255),
    _number_column("accept_subdomain", 0),
    _last_modified_column(),
    UniqueConstraint("domain", name="domain_idx"),
)
address_table = _table(
    "address",
    _id_column(),
    _number_column("grp", 0, _UNSIGNED_SMALLINT),
    _text_column("ip", 50, None),
    _number_column("mask", 32, _UNSIGNED_SMALLINT),
    _number_column("port", 0, _UNSIGNED_SMALLINT),
    _text_column("proto", 4, "any"),
    _nullable_text_column("pattern", 64),
    _nullable_text_column("context_info", 32),
)
clusterer_table = _table(
    "clusterer",
    Column("id", Integer, primary_key=True, autoincrement=True),
    _number_column("cluster_id", None, Integer),
    _number_column("node_id", None, Integer),
    _text_column("url", 64, None),
    _number_column("state", 1, Integer),
    _number_column("no_ping_retries", 3, Integer),
    _number_column("priority", 50, Integer),
    _nullable_text_column("sip_addr", 64),
    _nullable_text_column("flags", 64),
    _nullable_text_column("description", 64),
    UniqueConstraint("cluster_id", "node_id", name="clusterer_idx"),
)
dispatcher_table = _table(
    "dispatcher",
    _id_column(),
    _number_column("setid", 0, Integer),
    _text_column("destination", 192),
    _nullable_text_column("socket", 128),
    _number_column("state", 0, Integer),
    _number_column("probe_mode", 0),
    _text_column("weight", 64, "1"),
    _number_column("priority", 0, Integer),
    _text_column("attrs", 128),
    _text_column("description", 64),
)
load_balancer_table = _table(
    "load_balancer",
    _id_column(),
    _number_column("group_id", 0),
    _text_column("dst_uri", 128, None),
    _text_column("resources", 255, None),
    _number_column("probe_mode", 0),
    _nullable_text_column("attrs", 255),
    _text_column("description", 128),
    Index("dsturi_idx", "dst_uri"),
)
_INFO_FOR_TABLE_THAT_MAY_BE_MISSING: Final = {"optional": True}  # the table may be missing from a database
dr_gateways_table = _table(
    "dr_gateways",
    _id_column(),
    _text_column("gwid", 64, None),
    _number_column("type", 0),
    _text_column("address", 128, None),
    _number_column("strip", 0),
    _nullable_text_column("pri_prefix", 16),
    _nullable_text_column("attrs", 255),
    _number_column("probe_mode", 0),
    _number_column("state", 0),
    _nullable_text_column("socket", 128),
    _nullable_text_column("description", 128),
    UniqueConstraint("gwid", name="dr_gw_idx"),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)
dr_rules_table = _table(
    "dr_rules",
    Column("ruleid", _UNSIGNED_INT, primary_key=True, autoincrement=True),
    _text_column("groupid", 255, None),
    _text_column("prefix", 64, None),
    _nullable_text_column("timerec", 255),
    _number_column("priority", 0, Integer),
    _nullable_text_column("routeid", 255),
    _nullable_text_column("gwlist", 255),
    _text_column("sort_alg", 1, "N"),
    Column("sort_profile", _UNSIGNED_INT, nullable=True),
    _nullable_text_column("attrs", 255),
    _nullable_text_column("description", 128),
    Index("dr_rules_prefix_idx", "prefix"),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)


def _index_prefix_for_like(index: Index, connection: Connection, **_: object) -> None:
    """Make the index usable for PostgreSQL's LIKE. An argument of `Index` would always import that slow dialect."""
    if connection.dialect.name == POSTGRESQL:
        index.dialect_kwargs["postgresql_ops"] = {"prefix": "varchar_pattern_ops"}


listen(next(iter(dr_rules_table.indexes)), "before_create", _index_prefix_for_like)

dr_carriers_table = _table(
    "dr_carriers",
    _id_column(),
    _text_column("carrierid", 64, None),
    _text_column("gwlist", 255, None),
    _number_column("flags", 0),
    _text_column("sort_alg", 1, "N"),
    _number_column("state", 0),
    _nullable_text_column("attrs", 255),
    _nullable_text_column("description", 128),
    UniqueConstraint("carrierid", name="dr_carrier_idx"),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)
dr_groups_table = _table(
    "dr_groups",
    _id_column(),
    _text_column("username", 64, None),
    _nullable_text_column("domain", 128),
    _number_column("groupid", 0),
    _nullable_text_column("description", 128),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)
registrant_table = _table(
    "registrant",
    _id_column(),
    _text_column("registrar", 255),
    _nullable_text_column("proxy", 255),
    _text_column("aor", 255),
    _nullable_text_column("third_party_registrant", 255),
    _nullable_text_column("username", 64),
    _nullable_text_column("password", 64),
    _text_column(BINDING_URI_COLUMN_NAME, 255),
    _nullable_text_column("binding_params", 64),
    Column("expiry", _UNSIGNED_INT, nullable=True),
    _nullable_text_column("forced_socket", 64),
    _nullable_text_column("cluster_shtag", 64),
    _number_column("state", 0, Integer),
    UniqueConstraint("aor", BINDING_URI_COLUMN_NAME, "registrar", name="registrant_idx"),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)
rtpengine_table = _table(
    "rtpengine",
    _id_column(),
    Column("socket", Text, nullable=False),
    _number_column("set_id", None),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)


dialplan_table = _table(
    "dialplan",
    _id_column(),
    _number_column("dpid", None, Integer),
    _number_column("pr", 0, Integer),
    _number_column("match_op", None, Integer),
    _text_column("match_exp", 64, None),
    _number_column("match_flags", 0, Integer),
    _nullable_text_column("subst_exp", 64),
    _nullable_text_column("repl_exp", 32),
    _nullable_text_column("timerec", 255),
    _number_column("disabled", 0, Integer),
    _nullable_text_column("attrs", 255),
    info=_INFO_FOR_TABLE_THAT_MAY_BE_MISSING,
)


# Not in OpenSIPS: the CDR fields for an invoice. An operator may have added them with other types.
INVOICE_COLUMN_TYPES: Final[dict[str, Any]] = {
    "dialled": String(255),
    "caller_id": String(255),
    "withheld": SmallInteger(),
    "called_user": String(255),
    "forwards": Text(),
    "billed_to": String(255),
    "cost": Numeric(20, 6),
    "cost_estimated": SmallInteger(),
}


def _accounting_table(name: str, *extra_columns: Column[Any]) -> Table:
    return _table(
        name,
        _id_column(),
        _text_column("method", 16),
        _text_column("from_tag", 64),
        _text_column("to_tag", 64),
        _text_column("callid", 64),
        _text_column("sip_code", 3),
        _text_column("sip_reason", 32),
        Column("time", DATETIME_TYPE, nullable=False),
        *extra_columns,
        _number_column("setuptime", 0),
        Column("created", DATETIME_TYPE, nullable=True),
        *(Column(*each, info={"optional": True, "any_type": True}) for each in INVOICE_COLUMN_TYPES.items()),
        Index("callid_idx" if name == "acc" else "missed_callid_idx", "callid"),
    )


# Not in OpenSIPS: tombstones of removed contacts, for nodes on this database that were down.
removed_contacts_table = _table(
    "sipherd_removed",
    Column("id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=False),
    Column("aor", LargeBinary, nullable=False),
    Column("record", LargeBinary, nullable=False),
    _number_column("version", None, _UNSIGNED_BIGINT),
    _number_column("noted_at", None),
    Index("noted_at_idx", "noted_at"),
)
# Not in OpenSIPS: versions and checksums of the rows replicated between per-node databases.
provisioned_row_versions_table = _table(
    "sipherd_provisioned",
    Column("id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=False),
    _text_column("table_name", 64, None),
    Column("row_key", Text, nullable=False),
    _number_column("version", None, _UNSIGNED_BIGINT),
    _number_column("told", None, _UNSIGNED_BIGINT),
    _number_column("here", None, _UNSIGNED_BIGINT),
)
# Not in OpenSIPS: when each column and setting of a replicated user was changed.
provisioned_field_versions_table = _table(
    "sipherd_provisioned_fields",
    Column("id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=False),
    _number_column("version", None, _UNSIGNED_BIGINT),
    Column("fields", Text, nullable=False),
)

# Not in OpenSIPS: how far each node's CDRs are written to `acc` and `missed_calls`.
# There are two
# rows per node.
cdr_export_progress_table = _table(
    "sipherd_accounted",
    Column("id", _UNSIGNED_INT, primary_key=True, autoincrement=False),
    _text_column("first", 64, None),
    _number_column("position", None, _UNSIGNED_BIGINT),
)
# Not in OpenSIPS: the recent calls in `acc` and `missed_calls`, so that nodes add each
# once.
cdr_index_table = _table(
    "sipherd_cdr_index",
    Column("id", _UNSIGNED_BIGINT, primary_key=True, autoincrement=False),
    _number_column("cdr_rank", None, _UNSIGNED_BIGINT),
    Column("row_key", Text, nullable=False),
    _number_column("ended_at", None),
    Index("ended_at_idx", "ended_at"),
)

acc_table = _accounting_table("acc", _number_column("duration", 0), _number_column("ms_duration", 0))
missed_calls_table = _accounting_table("missed_calls")

TABLE_VERSIONS: Final = {
    location_table: 1013,
    dialog_table: 12,
    subscriber_table: 8,
    uri_table: 2,
    dbaliases_table: 2,
    domain_table: 4,
    address_table: 5,
    clusterer_table: 4,
    dispatcher_table: 9,
    load_balancer_table: 3,
    dr_gateways_table: 6,
    dr_rules_table: 4,
    dr_carriers_table: 3,
    dr_groups_table: 2,
    registrant_table: 3,
    rtpengine_table: 1,
    dialplan_table: 5,
    acc_table: 7,
    missed_calls_table: 5,
}
# Table versions that OpenSIPS up to 3.5 requires instead. It does not start with any other.
LEGACY_TABLE_VERSIONS: Final = {domain_table: 3}
