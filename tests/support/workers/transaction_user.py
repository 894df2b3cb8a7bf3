"""A transaction user that counts transport failures."""

from __future__ import annotations

from proxy.transaction.layer import Transaction, TransactionUser


class Caller(TransactionUser):
    """Transaction user that counts transport failures."""

    failures = 0

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        self.failures += 1
