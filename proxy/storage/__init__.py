"""OpenSIPS table schemas, row formats and write modes, without any database I/O."""
