"""Cython declaration of `DestinationHealthTable`, which adds no C members."""

from proxy.shm.attach cimport FileBackedHashTable


cdef class DestinationHealthTable(FileBackedHashTable):
    pass
