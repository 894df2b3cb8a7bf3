"""Thin wrappers around Linux and the interpreter: sockets, clocks, memory, scheduling."""
