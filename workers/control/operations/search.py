"""Finds customers, tenants, carriers and calls by a name, an extension, an address, or a number in any notation."""

from __future__ import annotations

import re
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final, Literal

from sqlalchemy import Connection, RowMapping

from workers.control.operations import access, user_queries
from workers.control.operations.calls import has_call
from workers.control.operations.context import OperationContext
from workers.control.operations.parameters import SearchText
from workers.control.operations.results import Result
from workers.provisioning.account_names import list_meanings
from workers.provisioning.problems import ApiProblem
from workers.provisioning.public_numbers import find_number_owner
from workers.storage.aliases import UserAddress, address_in_row, column_text
from workers.storage.subscribers import find_user

MAX_MATCHES: Final = 50
_MAX_WORDS: Final = 6
_MIN_DIGITS: Final = 3  # of a part of a number
_NUMBER: Final = re.compile(r"\+?[\d\s()/.\u2010-\u2015-]+")
# An address as it is copied from a phone or a log: "Ann" <sip:ann@example.com:5060;transport=tls>
_URI: Final = re.compile(r"(?i)(?:^|<)(?:sips?|tel):([^@;>]*)(?:[^@>]*@(\[[^\]]*\]|[^:;>]*))?")
_INVISIBLE: Final = re.compile(r"[\x00-\x1f\u200b-\u200f\u202a-\u202e\u2066-\u2069\ufeff]")  # address books add these


class Match(Result):
    """Something that a search has found."""

    kind: Literal["user", "tenant", "carrier", "call"]
    id: str
    name: str = ""
    """The display name of a user or a tenant."""
    number: str = ""
    """The user's number that has matched, if it is not in `id`."""
    is_exact: bool = False
    """True if the text names it, rather than being a part of its name."""


class SearchResult(Result):
    """The matches of a search. If some are exact, only those are listed."""

    items: list[Match]
    has_more: bool
    problem: str = ""
    """Why users and tenants could not be searched, such as an outage of the database."""


def search(context: OperationContext, q: SearchText) -> SearchResult:
    """Find users, tenants, carriers and calls by a name, an extension, an address, a number or a Call-ID."""
    text = " ".join(_INVISIBLE.sub(" ", q).split())
    # Looking for a Call-ID reads all calls in progress, so it is skipped for words, E.164 numbers and addresses.
    may_be_call_id = text and " " not in text and not text.startswith("+") and not _is_ip_address(text)
    matches = [Match(kind="call", id=text, is_exact=True)] if may_be_call_id and has_call(context, text) else []
    if text and not context.operator.tenant:
        matches += _find_carriers(context, text)
    problem = ""
    try:
        if text and context.has_database:
            matches += context.read(lambda connection: [*_AccountSearch(context, connection, text).find()])
    except ApiProblem as error:  # calls and carriers are needed most while the database is down
        problem = str(error)
    matches = [each for each in matches if each.is_exact] or matches
    return SearchResult(items=matches[:MAX_MATCHES], has_more=len(matches) > MAX_MATCHES, problem=problem)


def _find_carriers(context: OperationContext, text: str) -> Iterator[Match]:
    for gateway in context.show("gateway_list").get("Gateways", ()):
        if text.lower() in (gateway["name"].lower(), _split_address(gateway["uri"])[0]):
            yield Match(kind="carrier", id=gateway["name"])


def _split_address(text: str) -> tuple[str, str]:
    """Return the name and the domain in a URI or in NAME@DOMAIN. For any other text, the domain is empty."""
    if match := _URI.search(text):
        name, domain = match[1], match[2] or ""
    else:
        name, _, domain = text.partition("@")
    if not domain and name.count(":") == 1:  # a host with its port
        name = name.partition(":")[0]
    return name.strip(), domain.strip().lower().removesuffix(".")


def _is_ip_address(text: str) -> bool:
    try:
        ip_address(text.strip("[]"))
    except ValueError:
        return False
    return True


class _AccountSearch:
    """One search of the users and tenants that the operator may see."""

    def __init__(self, context: OperationContext, connection: Connection, text: str) -> None:
        self._context, self._connection = context, connection
        self._tenant = context.operator.tenant
        self._name, domain = _split_address(text)
        self._domain = "" if _is_ip_address(domain) else domain  # a carrier dials the server's address
        self._meanings = list_meanings(self._name, context.config)

    def find(self) -> Iterator[Match]:
        """Yield the exact matches, or else those of parts of names and numbers."""
        if self._domain and self._tenant not in ("", self._domain):
            return
        if _is_ip_address(self._name):
            yield from self._find_trunks(self._name.strip("[]"))
        elif exact := [*self._find_exact_users()]:
            yield from exact
            if not self._domain and not _NUMBER.fullmatch(self._name):  # `ann` may be a part of other names too
                yield from self._find_by_words({each.id for each in exact})
        elif _NUMBER.fullmatch(self._name):
            yield from self._find_tenants([self._name])
            yield from self._find_by_digits(re.sub(r"\D", "", self._name).lstrip("0"))
        elif self._name or self._domain:
            yield from self._find_by_words(set())

    def _find_exact_users(self) -> Iterator[Match]:
        is_exact = bool(self._domain or _NUMBER.fullmatch(self._name))
        condition = user_queries.match_exact_names(self._meanings)
        rows = user_queries.read_users(self._connection, self._tenant or self._domain, [condition], MAX_MATCHES + 1)
        owners = dict.fromkeys(map(address_in_row, rows), "")
        owners |= user_queries.find_alias_owners(
            self._connection, self._tenant or self._domain, self._meanings, "", MAX_MATCHES + 1
        )
        if not owners and (owner := find_number_owner(self._connection, self._meanings, self._domain)):
            name, _, domain = owner.rpartition("@")
            owners[name, domain] = self._meanings[min(1, len(self._meanings) - 1)]
        yield from self._describe_owners(owners, is_exact)

    def _find_by_digits(self, digits: str) -> Iterator[Match]:
        if len(digits) >= _MIN_DIGITS:
            rows = self._read_users(user_queries.match_name(self._connection, digits))
            yield from map(_describe_user, rows)
            owners = user_queries.find_alias_owners(self._connection, self._tenant, (), digits, MAX_MATCHES + 1)
            found = {*map(address_in_row, rows)}
            yield from self._describe_owners({user: x for user, x in owners.items() if user not in found}, False)

    def _find_by_words(self, excluded_ids: set[str]) -> Iterator[Match]:
        """Yield the accounts that have all words, as `smith ann` or `acme 101`."""
        words = f"{self._name} {self._domain}".replace(",", " ").split()[:_MAX_WORDS]
        if not words:
            return
        yield from self._find_tenants(words)
        conditions = []
        for word in words:
            tenants = user_queries.find_tenants(self._connection, [word], (), MAX_MATCHES) if words[1:] else {}
            conditions.append(user_queries.match_name(self._connection, word, [*tenants]))
        matches = map(_describe_user, self._read_users(*conditions))
        yield from (each for each in matches if each.id not in excluded_ids)

    def _find_tenants(self, words: list[str]) -> Iterator[Match]:
        tenants = user_queries.find_tenants(self._connection, words, self._meanings, MAX_MATCHES + 1)
        text = " ".join(words).lower()
        tenants = {domain: "" for domain in self._context.config.node.domains if domain == text} | tenants
        for domain, name in tenants.items():
            if access.may_see(self._context.operator, domain):
                yield Match(kind="tenant", id=domain, name=name, is_exact=domain == text)

    def _find_trunks(self, host: str) -> Iterator[Match]:
        pattern = re.compile(rf"(?i)(?<![\d.]){re.escape(host)}(?![\da-f])")
        for row in self._read_users(user_queries.match_trunk_address(self._connection, host)):
            if pattern.search(f"{column_text(row.get('addresses'))} {column_text(row.get('contacts'))}"):
                yield _describe_user(row)

    def _read_users(self, *conditions: user_queries.Condition) -> list[RowMapping]:
        return user_queries.read_users(self._connection, self._tenant, conditions, MAX_MATCHES + 1)

    def _describe_owners(self, owners: dict[UserAddress, str], is_exact: bool) -> Iterator[Match]:
        for user, number in owners.items():
            if access.may_see(self._context.operator, user[1]) and (row := find_user(self._connection, *user)):
                yield _describe_user(row, number, is_exact)


def _describe_user(row: RowMapping, number: str = "", is_exact: bool = False) -> Match:
    name = column_text(row.get("display_name"))
    return Match(kind="user", id="@".join(address_in_row(row)), name=name, number=number, is_exact=is_exact)
