cimport cython

from proxy.registrar.domains cimport Domains

cdef Py_ssize_t _ALLOW_HEADER_CACHE_SIZE, _NEVER_TOO_BRIEF_EXPIRES_S, _ROUND_EXPIRES_S


@cython.final
cdef class RegistrarRules:
    cdef readonly Domains domains
    cdef readonly long long default_expires, min_expires, max_expires, nat_expires
    cdef readonly double expires_jitter
    cdef readonly object random_float
    cdef readonly long long max_contacts, cseq_delay, node
    cdef readonly bint replaces_binding_at_max_contacts, rejects_short_expires_with_423
    cdef readonly bint match_call_id, replicated
    cdef readonly bint accepts_path, echoes_path, requires_path_support
    cdef readonly bytes retry_after, tag
    cdef readonly object push
    cdef dict _method_mask_by_allow_header

    cpdef unsigned int allow_header_to_method_mask(self, bytes allow_header) except? 0
    cpdef bint is_too_brief(self, long long seconds)
    @cython.locals(shortened="long long", fraction=double, jitter_s=double)
    cpdef long long granted_expires(self, long long seconds) except? 0
