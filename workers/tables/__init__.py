"""Creating, reopening and inheriting the shared memory files of a node."""
