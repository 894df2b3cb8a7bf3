"""Cython declaration of `DestinationHealthTable`, which adds no C members."""

from proxy.shm.attach cimport FileTable


cdef class DestinationHealthTable(FileTable):
    pass
