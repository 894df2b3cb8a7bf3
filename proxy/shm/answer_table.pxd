"""Cython declaration of `AnswerTable`, which adds no C members."""

from proxy.shm.attach cimport FileTable


cdef class AnswerTable(FileTable):
    pass
