"""Limits the guessing of management passwords.

A client is a source address, or a browser that has logged in to the account before. No limit applies to a client
without wrong passwords of its own, so a guesser cannot lock staff out.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable
from typing import Final

WINDOW_S: Final = 900  # how long a wrong password counts
MAX_GUESSES_PER_ACCOUNT: Final = 10  # by one client
MAX_GUESSES_PER_CLIENT: Final = 100  # at all accounts
ATTACK_THRESHOLD: Final = 30  # guesses at one account by all clients
MAX_GUESSES_UNDER_ATTACK: Final = 2  # by one client, at such an account
MAX_REMEMBERED_GUESSES: Final = 20_000

_Guess = tuple[Hashable, int, int]  # the client, and the hashes of the name and the password


class GuessThrottle:
    """Counts wrong passwords. A repeated one counts once, because an outdated script guesses nothing."""

    def __init__(self) -> None:
        self._times: OrderedDict[_Guess, float] = OrderedDict()  # the oldest first
        self._counts: Counter[Hashable] = Counter()

    def may_try(self, client: Hashable, name: str, now_s: float) -> bool:
        """Return True if a password of this client for the account `name` may be checked."""
        while self._times and next(iter(self._times.values())) <= now_s - WINDOW_S:
            self._forget_oldest()
        of_client, at_account, of_client_at_account = (self._counts[key] for key in _list_keys(client, hash(name)))
        limit = MAX_GUESSES_UNDER_ATTACK if at_account >= ATTACK_THRESHOLD else MAX_GUESSES_PER_ACCOUNT
        return of_client < MAX_GUESSES_PER_CLIENT and of_client_at_account < limit

    def record_failure(self, client: Hashable, name: str, password: str, now_s: float) -> None:
        """Count a wrong password, whether or not the account exists."""
        guess = client, hash(name), hash(password)
        if guess not in self._times:
            if len(self._times) >= MAX_REMEMBERED_GUESSES:
                self._forget_oldest()
            self._times[guess] = now_s
            self._counts.update(_list_keys(client, hash(name)))

    def _forget_oldest(self) -> None:
        (client, account, _), _ = self._times.popitem(last=False)
        for key in _list_keys(client, account):
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]


def _list_keys(client: Hashable, account: int) -> tuple[Hashable, ...]:
    return (client, None), (None, account), (client, account)
