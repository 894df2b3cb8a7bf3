"""Cython declarations for the response fast path."""

from proxy.core.context cimport WorkerContext


cdef bint may_use_response_fast_path(WorkerContext worker, bytes data, int listener) except -1
cpdef bint forward_response_fast(WorkerContext worker, bytes data, int listener) except -1
