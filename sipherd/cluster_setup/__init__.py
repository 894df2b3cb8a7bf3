"""`sipherd setup`, which prepares a machine, and `cluster init`, `export` and `join`, which form a pair."""
