"""Cython declarations for the response fast path."""

from proxy.core.context cimport WorkerContext


cdef bint is_awaited(WorkerContext worker, bytes data, int listener) except -1
cpdef bint passed_on(WorkerContext worker, bytes data, int listener) except -1
