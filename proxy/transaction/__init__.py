"""The four RFC 3261 transaction state machines and the transaction layer that runs them."""
