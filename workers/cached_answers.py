"""What is cached of the database's answers about users, as those find it who have it forgotten."""

from __future__ import annotations

from typing import Final

from proxy.registrar.domains import plain_domain
from proxy.routing.auth.answer_cache import AnswerCache
from proxy.routing.auth.user_questions import subscriber_key
from proxy.shm.in_parts import in_parts
from workers.child import Child
from workers.settings.sections import Config
from workers.tables.users import AccessTables, answers_of

SCAN_BATCH: Final = 500


def kept_under(config: Config, user: str, realm: str) -> list[bytes]:
    """Whatever is cached of a user: in a realm for several domains, in each of them."""
    realm = plain_domain(realm.encode()).decode()
    realms = dict.fromkeys([realm, config.auth.realm or realm])
    domains = dict.fromkeys([*realms, *config.node.domains])
    return [
        subscriber_key(user.encode(), each.encode(), domain.encode(), full_name.encode())
        for each in realms
        for domain in domains
        for full_name in ("", f"{user}@{domain}")
    ]


def cache_of(child: Child, tables: AccessTables) -> AnswerCache:
    """The cache that all workers share."""
    return answers_of(child.config.auth, tables)


def forget_all(child: Child, answers: AnswerCache) -> None:
    """Forget what is cached of everybody: the next request asks the database."""
    for rows in in_parts(answers.table.scan, SCAN_BATCH):
        for key, _ in rows:
            answers.forget(key)
        child.beat()
