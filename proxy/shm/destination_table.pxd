"""Cython declaration of `DestinationTable`, which adds no C members."""

from proxy.shm.attach cimport FileTable


cdef class DestinationTable(FileTable):
    pass
