"""The archiver: the process that keeps a copy of every node's CDRs on every node."""
