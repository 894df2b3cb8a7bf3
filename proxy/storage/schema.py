"""The OpenSIPS 3.x table definitions, so that its databases and tools work unchanged.

Names, types, defaults and versions are those of OpenSIPS. The only added column is
`subscriber.ha1b`, which Kamailio has and the control panel writes. The SQLAlchemy metadata only
describes tables and opens no database; engines and drivers are in `workers/storage`.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    CHAR,
    BigInteger,
    Column,
    DateTime,
    Float,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    SmallInteger,
    String,
    Table,
    Text,
    UniqueConstraint,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.sql import quoted_name
from sqlalchemy.types import UserDefinedType

METADATA: Final = MetaData()
NEVER_MODIFIED: Final = "1900-01-01 00:00:01"
MYSQL: Final = ("mysql", "mariadb")
POSTGRESQL: Final = "postgresql"
# OpenSIPS does not quote this name, so PostgreSQL folds it to lower case.
BINDING_URI: Final = quoted_name("binding_URI", quote=False)
TABLE_OPTIONS: Final[dict[str, Any]] = {
    f"{dialect}_{option}": value
    for dialect in MYSQL
    for option, value in (("engine", "InnoDB"), ("charset", "utf8mb4"))
}

UNSIGNED: Final = Integer().with_variant(mysql.INTEGER(unsigned=True), *MYSQL)
# In PostgreSQL, the SMALLINT that OpenSIPS uses is signed and cannot hold ports above 32,767.
UNSIGNED_SMALL: Final = (
    SmallInteger()
    .with_variant(mysql.SMALLINT(unsigned=True), *MYSQL)
    .with_variant(Integer(), POSTGRESQL)
)
# SQLite auto-increments only columns declared INTEGER, which hold 63 bits.
UNSIGNED_BIG: Final = (
    BigInteger().with_variant(mysql.BIGINT(unsigned=True), *MYSQL).with_variant(Integer(), "sqlite")
)


class _AsItIs(UserDefinedType[Any]):
    """An SQLite DATETIME column whose values are not converted, as it may hold any type."""

    cache_ok = True

    def get_col_spec(self, **_: Any) -> str:
        return "DATETIME"


TIME: Final = DateTime().with_variant(_AsItIs(), "sqlite")
HUNDREDTHS: Final = Float().with_variant(mysql.FLOAT(10, 2), *MYSQL)


def _id() -> Column[Any]:
    return Column("id", UNSIGNED, primary_key=True, autoincrement=True)


def _letters(width: int) -> CHAR:
    """Return a CHAR type, or VARCHAR on PostgreSQL, which would pad a CHAR with spaces."""
    return CHAR(width).with_variant(String(width), POSTGRESQL)


def _text(name: str, width: int, default: str | None = "") -> Column[Any]:
    """Return a NOT NULL text column. With `default=None` it has no default value."""
    return Column(name, _letters(width), nullable=False, server_default=default)


def _maybe(name: str, width: int) -> Column[Any]:
    return Column(name, _letters(width), nullable=True)


def _number(name: str, default: int | None, kind: Any = UNSIGNED) -> Column[Any]:
    given = None if default is None else str(default)
    return Column(name, kind, nullable=False, server_default=given)


def _modified() -> Column[Any]:
    return Column("last_modified", TIME, nullable=False, server_default=NEVER_MODIFIED)


def _table(name: str, *parts: Any, **more: Any) -> Table:
    return Table(name, METADATA, *parts, **TABLE_OPTIONS, **more)


version = _table(
    "version",
    Column("table_name", _letters(32), primary_key=True),  # OpenSIPS has a unique index instead
    _number("table_version", 0),
)
location = _table(
    "location",
    Column("contact_id", UNSIGNED_BIG, primary_key=True, autoincrement=True),
    _text("username", 64),
    _maybe("domain", 64),
    Column("contact", Text, nullable=False),
    _maybe("received", 255),
    _maybe("path", 255),
    _number("expires", None),
    _number("q", 1, HUNDREDTHS),
    _text("callid", 255, "Default-Call-ID"),
    _number("cseq", 13, Integer),
    _modified(),
    _number("flags", 0, Integer),
    _maybe("cflags", 255),
    _text("user_agent", 255),
    _maybe("socket", 64),
    Column("methods", Integer, nullable=True),
    _maybe("sip_instance", 255),
    Column("kv_store", Text, nullable=True),
    _maybe("attr", 255),
    # not in OpenSIPS: sql-only mode queries by user
    Index("username_domain_idx", "username", "domain"),
)
dialog = _table(
    "dialog",
    Column("dlg_id", UNSIGNED_BIG, primary_key=True, autoincrement=False),
    _text("callid", 255, None),
    _text("from_uri", 255, None),
    _text("from_tag", 64, None),
    _text("to_uri", 255, None),
    _text("to_tag", 64, None),
    _maybe("mangled_from_uri", 255),
    _maybe("mangled_to_uri", 255),
    _text("caller_cseq", 11, None),
    _text("callee_cseq", 11, None),
    _number("caller_ping_cseq", None),
    _number("callee_ping_cseq", None),
    Column("caller_route_set", Text, nullable=True),
    Column("callee_route_set", Text, nullable=True),
    _maybe("caller_contact", 255),
    _maybe("callee_contact", 255),
    _text("caller_sock", 64, None),
    _text("callee_sock", 64, None),
    _number("state", None),
    _number("start_time", None),
    _number("timeout", None),
    Column("vars", LargeBinary, nullable=True),
    Column("profiles", Text, nullable=True),
    _maybe("script_flags", 255),
    _number("module_flags", 0),
    _number("flags", 0),
    _maybe("rt_on_answer", 64),
    _maybe("rt_on_timeout", 64),
    _maybe("rt_on_hangup", 64),
)
subscriber = _table(
    "subscriber",
    _id(),
    _text("username", 64),
    _text("domain", 64),
    _text("password", 25),
    _text("ha1", 64),
    _text("ha1_sha256", 64),
    _text("ha1_sha512t256", 64),
    Column("ha1b", _letters(64), nullable=False, server_default="", info={"optional": True}),
    UniqueConstraint("username", "domain", name="account_idx"),
    Index("username_idx", "username"),
)
uri = _table(
    "uri",
    _id(),
    _text("username", 64),
    _text("domain", 64),
    _text("uri_user", 64),
    _modified(),
    UniqueConstraint("username", "domain", "uri_user", name="uri_account_idx"),
)
dbaliases = _table(
    "dbaliases",
    _id(),
    _text("alias_username", 64),
    _text("alias_domain", 64),
    _text("username", 64),
    _text("domain", 64),
    UniqueConstraint("alias_username", "alias_domain", name="alias_idx"),
    Index("target_idx", "username", "domain"),
)
domain = _table(
    "domain",
    _id(),
    _text("domain", 64),
    _maybe("attrs", 255),
    _number("accept_subdomain", 0),
    _modified(),
    UniqueConstraint("domain", name="domain_idx"),
)
address = _table(
    "address",
    _id(),
    _number("grp", 0, UNSIGNED_SMALL),
    _text("ip", 50, None),
    _number("mask", 32, UNSIGNED_SMALL),
    _number("port", 0, UNSIGNED_SMALL),
    _text("proto", 4, "any"),
    _maybe("pattern", 64),
    _maybe("context_info", 32),
)
clusterer = _table(
    "clusterer",
    Column("id", Integer, primary_key=True, autoincrement=True),
    _number("cluster_id", None, Integer),
    _number("node_id", None, Integer),
    _text("url", 64, None),
    _number("state", 1, Integer),
    _number("no_ping_retries", 3, Integer),
    _number("priority", 50, Integer),
    _maybe("sip_addr", 64),
    _maybe("flags", 64),
    _maybe("description", 64),
    UniqueConstraint("cluster_id", "node_id", name="clusterer_idx"),
)
dispatcher = _table(
    "dispatcher",
    _id(),
    _number("setid", 0, Integer),
    _text("destination", 192),
    _maybe("socket", 128),
    _number("state", 0, Integer),
    _number("probe_mode", 0),
    _text("weight", 64, "1"),
    _number("priority", 0, Integer),
    _text("attrs", 128),
    _text("description", 64),
)
load_balancer = _table(
    "load_balancer",
    _id(),
    _number("group_id", 0),
    _text("dst_uri", 128, None),
    _text("resources", 255, None),
    _number("probe_mode", 0),
    _maybe("attrs", 255),
    _text("description", 128),
    Index("dsturi_idx", "dst_uri"),
)
OPTIONAL: Final = {"optional": True}  # the table may be missing from a database
dr_gateways = _table(
    "dr_gateways",
    _id(),
    _text("gwid", 64, None),
    _number("type", 0),
    _text("address", 128, None),
    _number("strip", 0),
    _maybe("pri_prefix", 16),
    _maybe("attrs", 255),
    _number("probe_mode", 0),
    _number("state", 0),
    _maybe("socket", 128),
    _maybe("description", 128),
    UniqueConstraint("gwid", name="dr_gw_idx"),
    info=OPTIONAL,
)
dr_rules = _table(
    "dr_rules",
    Column("ruleid", UNSIGNED, primary_key=True, autoincrement=True),
    _text("groupid", 255, None),
    _text("prefix", 64, None),
    _maybe("timerec", 255),
    _number("priority", 0, Integer),
    _maybe("routeid", 255),
    _maybe("gwlist", 255),
    _text("sort_alg", 1, "N"),
    Column("sort_profile", UNSIGNED, nullable=True),
    _maybe("attrs", 255),
    _maybe("description", 128),
    info=OPTIONAL,
)
dr_carriers = _table(
    "dr_carriers",
    _id(),
    _text("carrierid", 64, None),
    _text("gwlist", 255, None),
    _number("flags", 0),
    _text("sort_alg", 1, "N"),
    _number("state", 0),
    _maybe("attrs", 255),
    _maybe("description", 128),
    UniqueConstraint("carrierid", name="dr_carrier_idx"),
    info=OPTIONAL,
)
dr_groups = _table(
    "dr_groups",
    _id(),
    _text("username", 64, None),
    _maybe("domain", 128),
    _number("groupid", 0),
    _maybe("description", 128),
    info=OPTIONAL,
)
registrant = _table(
    "registrant",
    _id(),
    _text("registrar", 255),
    _maybe("proxy", 255),
    _text("aor", 255),
    _maybe("third_party_registrant", 255),
    _maybe("username", 64),
    _maybe("password", 64),
    _text(BINDING_URI, 255),
    _maybe("binding_params", 64),
    Column("expiry", UNSIGNED, nullable=True),
    _maybe("forced_socket", 64),
    _maybe("cluster_shtag", 64),
    _number("state", 0, Integer),
    UniqueConstraint("aor", BINDING_URI, "registrar", name="registrant_idx"),
    info=OPTIONAL,
)
rtpengine = _table(
    "rtpengine",
    _id(),
    Column("socket", Text, nullable=False),
    _number("set_id", None),
    info=OPTIONAL,
)


dialplan = _table(
    "dialplan",
    _id(),
    _number("dpid", None, Integer),
    _number("pr", 0, Integer),
    _number("match_op", None, Integer),
    _text("match_exp", 64, None),
    _number("match_flags", 0, Integer),
    _maybe("subst_exp", 64),
    _maybe("repl_exp", 32),
    _maybe("timerec", 255),
    _number("disabled", 0, Integer),
    _maybe("attrs", 255),
    info=OPTIONAL,
)


def _account(name: str, *more: Column[Any]) -> Table:
    return _table(
        name,
        _id(),
        _text("method", 16),
        _text("from_tag", 64),
        _text("to_tag", 64),
        _text("callid", 64),
        _text("sip_code", 3),
        _text("sip_reason", 32),
        Column("time", TIME, nullable=False),
        *more,
        _number("setuptime", 0),
        Column("created", TIME, nullable=True),
        Index("callid_idx" if name == "acc" else "missed_callid_idx", "callid"),
    )


# Not in OpenSIPS: tombstones of removed contacts, for nodes on this database that were down.
removed = _table(
    "sipherd_removed",
    Column("id", UNSIGNED_BIG, primary_key=True, autoincrement=False),
    Column("aor", LargeBinary, nullable=False),
    Column("record", LargeBinary, nullable=False),
    _number("version", None, UNSIGNED_BIG),
    _number("noted_at", None),
    Index("noted_at_idx", "noted_at"),
)
# Not in OpenSIPS: versions and checksums of the rows replicated between per-node databases.
provisioned = _table(
    "sipherd_provisioned",
    Column("id", UNSIGNED_BIG, primary_key=True, autoincrement=False),
    _text("table_name", 64, None),
    Column("row_key", Text, nullable=False),
    _number("version", None, UNSIGNED_BIG),
    _number("told", None, UNSIGNED_BIG),
    _number("here", None, UNSIGNED_BIG),
)

# Not in OpenSIPS: how far each node's CDRs are written to `acc` and `missed_calls`. There are two
# rows per node.
accounted = _table(
    "sipherd_accounted",
    Column("id", UNSIGNED, primary_key=True, autoincrement=False),
    _text("first", 64, None),
    _number("position", None, UNSIGNED_BIG),
)

acc = _account("acc", _number("duration", 0), _number("ms_duration", 0))
missed_calls = _account("missed_calls")

VERSIONS: Final = {
    location: 1013,
    dialog: 12,
    subscriber: 8,
    uri: 2,
    dbaliases: 2,
    domain: 4,
    address: 5,
    clusterer: 4,
    dispatcher: 9,
    load_balancer: 3,
    dr_gateways: 6,
    dr_rules: 4,
    dr_carriers: 3,
    dr_groups: 2,
    registrant: 3,
    rtpengine: 1,
    dialplan: 5,
    acc: 7,
    missed_calls: 5,
}
# Table versions that OpenSIPS up to 3.5 requires instead. It does not start with any other.
FORMER_VERSIONS: Final = {domain: 3}
