"""Static analysis of a policy: the errors and warnings that `sipherd check` reports without running it."""
