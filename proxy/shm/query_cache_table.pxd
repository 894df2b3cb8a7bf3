"""Cython declaration of `QueryCacheTable`, which adds no C members."""

from proxy.shm.attach cimport FileBackedHashTable


cdef class QueryCacheTable(FileBackedHashTable):
    pass
