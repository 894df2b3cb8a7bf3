"""Cython declarations for the request forwarding fast path."""

from proxy.sip.message cimport Message


cdef bytes build_forwarded_request_fast(
    Message request, bytes request_uri, bytes via, bytes top_via, int max_forwards,
    int drop_routes, bytes insert, bytes branch
)
