"""Keeps the re-INVITEs of one worker's moves within `[media] move_rate`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.legs.nat import host_of
from proxy.features.media_moves.conversation import Conversation

_COMMANDED_MOVES_PER_S: Final = 50  # these calls still have audio, and any queue between their re-INVITEs interrupts it


class MoveTurns:
    """The next free times for moves, as monotonic seconds."""

    def __init__(self, worker: WorkerContext, rate_per_gateway: int, count_workers: Callable[[], int]) -> None:
        self._worker = worker
        self._count_workers = count_workers
        self.rate_per_gateway = rate_per_gateway  # calls per second, for all workers together
        self._free_at_by_gateway: dict[bytes, float] = {}  # for moves after a failure
        self._commanded_free_at = 0.0

    def reserve(self, conversation: Conversation, is_commanded: bool, reserved_at: float | None) -> float:
        """Return the monotonic time at which a move may start. `reserved_at` is the result of an earlier call, if any.

        A commanded move loses its turn if moves after a failure use up a gateway's rate at that time.
        """
        now = self._worker.now
        if conversation.is_emergency:
            return now
        if not is_commanded:
            return self._reserve_at_gateways(conversation) if reserved_at is None else reserved_at
        gateways_free_at = max(self._free_at_by_gateway.values(), default=now)
        if reserved_at is not None and (now < reserved_at or gateways_free_at <= now):
            return reserved_at
        turn_at = max(now, gateways_free_at, self._commanded_free_at)
        self._commanded_free_at = turn_at + self._count_workers() / min(self.rate_per_gateway, _COMMANDED_MOVES_PER_S)
        return turn_at

    def _reserve_at_gateways(self, conversation: Conversation) -> float:
        turn_at = self._worker.now
        hosts = [host_of(party.address) for party in conversation.parties if party.is_gateway()]
        for host in hosts:
            turn_at = max(turn_at, self._free_at_by_gateway.get(host, turn_at))
        for host in hosts:
            self._free_at_by_gateway[host] = turn_at + self._count_workers() / self.rate_per_gateway
        return turn_at

    def clear(self) -> None:
        """Forget all reservations, because no move is left to use them."""
        self._free_at_by_gateway.clear()
        self._commanded_free_at = 0.0
