"""The built-in SQL queries that the storage process runs for workers, by query type."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from sqlalchemy import Boolean, ColumnElement, Select, exists, literal_column, or_, select
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.expression import Executable
from sqlalchemy.sql.functions import FunctionElement

from proxy.features.policy_tools.dialplan import COLUMNS as DIALPLAN
from proxy.storage import schema
from proxy.storage.queries import Fields, Kind, Part, Status, StorageQuery, encode_part, field_of
from workers.runtime.child import Child
from workers.runtime.internal_messages import Deliveries, InternalMessage
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadSchema, BadStatement, UnknownLetters
from workers.storage.database_set import DatabaseSet

ROWS_OF_A_PART: Final = 200
USER_FIELDS: Final = 2  # username and domain

_subscriber, _uri, _aliases = schema.subscriber.c, schema.uri.c, schema.dbaliases.c
_address = schema.address.c


def _of_user(username: Any, domain: Any, fields: Fields) -> list[Any]:
    """Return SQL conditions that match a user. A NULL domain matches any domain."""
    conditions = [username == _text(fields[0])]
    if fields[1] is not None:
        conditions.append(is_domain(domain, _text(fields[1])))
    return conditions


class Alike(FunctionElement[bool]):
    """A case-insensitive SQL LIKE."""

    inherit_cache = True
    type = Boolean()


@compiles(Alike)
def _like(element: Alike, compiler: SQLCompiler, **more: Any) -> str:
    column, pattern = (compiler.process(each, **more) for each in element.clauses)
    return f"{column} LIKE {pattern} ESCAPE '/'"


@compiles(Alike, schema.POSTGRESQL)
def _ilike(element: Alike, compiler: SQLCompiler, **more: Any) -> str:
    return _like(element, compiler, **more).replace(" LIKE ", " ILIKE ", 1)


def is_domain(column: ColumnElement[str], name: str) -> ColumnElement[bool]:
    """Return an SQL condition that matches a domain, ignoring case and a trailing dot.

    It uses LIKE, because applying a function to the column would keep MySQL from using its index.
    """
    exact = re.sub(r"([%_/])", r"/\1", name)
    return or_(Alike(column, exact), Alike(column, exact + "."))


def _text(field: bytes | None) -> str:
    return (field or b"").decode("utf-8", "replace")


# Selected with *, because older tables lack some of these columns and newer ones lack the last.
COLUMNS: Final = ("username", "domain", "password", "ha1", "ha1_sha256", "ha1_sha512t256", "ha1b")
CREDENTIALS: Final[Select[Any]] = select(literal_column("*")).select_from(schema.subscriber)
DOMAIN_COLUMNS: Final = ("domain", "attrs", "accept_subdomain")


def _subscribers(fields: Fields) -> Executable:
    return CREDENTIALS.where(*_of_user(_subscriber.username, _subscriber.domain, fields))


def _subscribers_among(names: Sequence[str], domain: bytes | None) -> Executable:
    """Build a query for several subscribers of one domain. None matches any domain."""
    chosen = CREDENTIALS.where(_subscriber.username.in_(names))
    return chosen if domain is None else chosen.where(is_domain(_subscriber.domain, _text(domain)))


def _uris(fields: Fields) -> Executable:
    return select(_uri.username, _uri.uri_user).where(*_of_user(_uri.username, _uri.domain, fields))


def _alias_rows(fields: Fields) -> Executable:
    chosen = select(
        _aliases.alias_username, _aliases.alias_domain, _aliases.username, _aliases.domain
    )
    if not fields:
        return chosen
    return chosen.where(*_of_user(_aliases.alias_username, _aliases.alias_domain, fields))


def _hashes(_fields: Fields) -> Executable:
    return select(
        exists().where(_subscriber.ha1_sha256 != ""),
        exists().where(_subscriber.ha1_sha512t256 != ""),
    )


def domains(_fields: Fields) -> Executable:
    """Build a query for all columns of `domain`, because OpenSIPS 3.5 has fewer."""
    return select(literal_column("*")).select_from(schema.domain)


def _addresses(_fields: Fields) -> Executable:
    return select(
        _address.grp,
        _address.ip,
        _address.mask,
        _address.port,
        _address.proto,
        _address.pattern,
        _address.context_info,
    )


def _dialplan(_fields: Fields) -> Executable:
    return select(*(schema.dialplan.c[name] for name in DIALPLAN)).order_by(schema.dialplan.c.id)


def _nodes(_fields: Fields) -> Executable:
    return select(*schema.clusterer.c).order_by(schema.clusterer.c.id)


QUERIES: Final[dict[int, tuple[int, Callable[[Fields], Executable]]]] = {
    # query type: (minimum number of fields, statement builder)
    Kind.SUBSCRIBER: (USER_FIELDS, _subscribers),
    Kind.URIS: (USER_FIELDS, _uris),
    Kind.ALIASES: (0, _alias_rows),
    Kind.DOMAINS: (0, domains),
    Kind.ADDRESSES: (0, _addresses),
    Kind.DIALPLAN: (0, _dialplan),
    Kind.NODES: (0, _nodes),
    Kind.HASHES: (0, _hashes),
}

MAY_LACK: Final = {Kind.DIALPLAN, Kind.HASHES}  # queries whose tables or columns are optional


class QueryHandler:
    """Runs the workers' built-in queries on the databases and sends back the results."""

    def __init__(self, child: Child, stores: DatabaseSet) -> None:
        self.child = child
        self.stores = stores
        self.deliveries = Deliveries(child)
        self.told: dict[int, str] = {}  # last logged error, by query type

    def answer(self, question: StorageQuery) -> None:
        """Run one built-in query and send its result to the worker."""
        needs, query = QUERIES[question.kind]
        if 0 < len(question.fields) < max(needs, 2) or len(question.fields) < needs:
            self.send(question, Status.FAILED, [])
            return
        try:
            rows = self.stores.fetch(query(question.fields))
        except Unavailable:
            self.send(question, Status.UNAVAILABLE, [])
        except UnknownLetters:  # no row can contain these characters, such as an emoji
            self.send(question, Status.ANSWERED, [])
        except BadStatement as error:
            if question.kind in MAY_LACK and isinstance(error, BadSchema):
                self.send(question, Status.ANSWERED, [])
                return
            if self.told.get(question.kind) != str(error):
                self.told[question.kind] = str(error)
                self.child.log.error("query refused", kind=Kind(question.kind).name, error=error)
            self.send(question, Status.FAILED, [])
        else:
            self.told.pop(question.kind, None)
            self.send(question, Status.ANSWERED, [fields_of(row) for row in rows])

    def answer_together(self, questions: Sequence[StorageQuery]) -> None:
        """Serve subscriber lookups with one SQL query per domain, as they come in bursts."""
        by_domain: dict[bytes | None, list[StorageQuery]] = defaultdict(list)
        for question in questions:
            by_domain[question.fields[1]].append(question)
        for domain, some in by_domain.items():
            if len(some) == 1 or not self._answer_domain(domain, some):
                for question in some:
                    self.answer(question)

    def _answer_domain(self, domain: bytes | None, questions: list[StorageQuery]) -> bool:
        """Serve one domain's subscriber lookups together. Return False if that query fails."""
        names = sorted({_text(question.fields[0]) for question in questions})
        try:
            rows = self.stores.fetch(_subscribers_among(names, domain))
        except (BadStatement, Unavailable):
            return False
        found: dict[bytes | None, list[Fields]] = defaultdict(list)
        for row in rows:
            fields = fields_of(row)
            found[fields[0]].append(fields)
        for question in questions:  # usernames are case-sensitive, see StorageQuery.encode
            self.send(question, Status.ANSWERED, found.get(question.fields[0], []))
        return True

    def send(self, question: StorageQuery, status: int, rows: list[Fields]) -> None:
        """Send a query result to the worker, split into parts if it is long."""
        for part in parts(question.number, status, rows):
            self.deliveries.send(question.asker, InternalMessage.ANSWER, part)


def parts(number: int, status: int, rows: list[Fields]) -> Iterator[bytes]:
    """Yield the encoded messages of a query result."""
    for start in range(0, max(len(rows), 1), ROWS_OF_A_PART):
        some = rows[start : start + ROWS_OF_A_PART]
        yield encode_part(Part(number, status, start + ROWS_OF_A_PART < len(rows), some))


def fields_of(row: Any) -> Fields:
    """Convert a row to message fields, picking the expected columns from a SELECT *."""
    columns = row._mapping
    for sign, wanted in (("ha1", COLUMNS), ("dpid", DIALPLAN), ("attrs", DOMAIN_COLUMNS)):
        if sign in columns:
            return [field_of(columns.get(name)) for name in wanted]
    return [field_of(each) for each in row]
