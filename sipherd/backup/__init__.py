"""`sipherd backup` and `sipherd restore`: a node's configuration and state in one archive."""
