"""Reloads the lists, gateways and cached users that depend on changed provisioned rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from proxy.features.auth.user_queries import AliasQuestion, UrisQuestion
from proxy.registrar.domains import plain_domain
from proxy.storage.queries import Kind, StorageQuery
from workers.runtime.child import Child
from workers.runtime.gateways import ROUTING
from workers.runtime.internal_messages import InternalMessage, send_internal
from workers.runtime.user_cache import cache_of, forget_all, kept_under
from workers.storage.gateway_tables import GatewayTables
from workers.tables.users import ADDRESSES, DIALPLAN, DOMAINS

LISTS: Final = {"domain": DOMAINS, "address": ADDRESSES, "dialplan": DIALPLAN}
# number of columns in each table's standard key
USERS: Final = {"subscriber": 2, "dbaliases": 2, "uri": 3}
MANY: Final = 200  # with more changed users, the whole cache is flushed

Changes = Mapping[str, list[list[str]]]


class RowReaders:
    """Refreshes this node's caches of provisioned tables after their rows change."""

    def __init__(self, child: Child, gateways: GatewayTables) -> None:
        self._child, self._gateways = child, gateways

    def changed(self, changes: Changes) -> None:
        """Reload or invalidate everything that depends on these changed records."""
        for name in LISTS.keys() & changes.keys():
            worker = self._child.tables.shards.owner(0)  # any active worker will do
            number = bytes((LISTS[name],))
            send_internal(self._child, worker, InternalMessage.RELOAD_LIST, number)
        config = self._child.config
        read = {config.media.table, *(each.table for each in config.gateways.values())}
        if read & {ROUTING if name.startswith("dr_") else name for name in changes}:
            self._gateways.ask(StorageQuery(Kind.GATEWAYS, 0, 0, []))
        if USERS.keys() & changes.keys():
            self._forget(changes)

    def _forget(self, changes: Changes) -> None:
        tables = self._child.tables.access
        if tables is None:
            return
        answers = cache_of(self._child, tables)
        are_usual = [len(key) == USERS[name] for name in USERS for key in changes.get(name, ())]
        # a non-standard key does not identify the user
        if len(are_usual) > MANY or not all(are_usual):
            forget_all(self._child, answers)
            return
        for key in self._kept(changes):
            answers.forget(key)

    def _kept(self, changes: Changes) -> Iterator[bytes]:
        for user, domain in changes.get("subscriber", ()):
            yield from kept_under(self._child.config, user, domain)
        for user, domain in changes.get("dbaliases", ()):
            yield AliasQuestion(user.encode(), plain_domain(domain.encode())).key
        for user, domain, _ in changes.get("uri", ()):
            yield UrisQuestion(user.encode(), plain_domain(domain.encode())).key
