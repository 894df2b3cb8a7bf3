"""`sipherd cluster init`, `export` and `join`, which turn a single node into a pair with a virtual IP."""
