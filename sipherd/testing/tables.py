"""Shared tables for simulated workers."""

from __future__ import annotations

from typing import Protocol, TypeVar

from proxy.shm.arena import Arena


class _MappedTable(Protocol):
    @property
    def arena(self) -> Arena: ...


_Table = TypeVar("_Table", bound=_MappedTable)


def without_descriptor(table: _Table) -> _Table:
    """Close a table's file, which stays mapped, and return the table.

    A test that ends during a transaction leaves reference cycles that the garbage collector cannot see. They would keep
    the files open, and a hundred such tests would use up the process's descriptors.
    """
    table.arena.close_file()
    return table
