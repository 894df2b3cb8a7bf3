cimport cython

from proxy.sip.uri cimport Uri, aor_key, canonical_v6, legacy_aor_key


@cython.final
cdef class Domains:
    cdef readonly list configured, hosts, fallback_domains
    cdef readonly dict domain_by_host
    cdef readonly frozenset wildcard_domains, served
    cdef readonly bytes default_domain
    cdef readonly bint has_separate_users
    cdef readonly object rows

    cpdef bint serves(self, bytes host) except *
    cpdef bytes local_domain_of(self, bytes host)
    cdef bytes _resolve_variant(self, bytes host)
    cpdef bint _is_local_subdomain(self, bytes host) except *
    cpdef bytes aor(self, Uri uri)
    cpdef list fallback_aors(self, Uri uri)


cpdef bint is_address(bytes host) except -1
