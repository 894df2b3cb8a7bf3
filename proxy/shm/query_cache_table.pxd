"""Cython declaration of `QueryCacheTable`, which adds no C members."""

from proxy.shm.attach cimport FileTable


cdef class QueryCacheTable(FileTable):
    pass
