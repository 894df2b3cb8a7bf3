cimport cython

from proxy.sip.uri cimport Uri, aor_key, canonical_ipv6


@cython.final
cdef class Domains:
    cdef readonly list configured_domains, machine_host_names, fallback_domains
    cdef readonly dict domain_by_host
    cdef readonly frozenset wildcard_domains, served
    cdef readonly bytes default_domain, domain_for_foreign_users
    cdef bytes _domain_of_machine
    cdef readonly bint has_per_domain_users, accepts_any_domain
    cdef readonly object domain_table_rows

    cpdef bint is_local_host(self, bytes host) except *
    cpdef bytes local_domain_for_host(self, bytes host)
    cdef bytes _find_domain_by_inexact_match(self, bytes host)
    cpdef bint _is_local_subdomain(self, bytes host) except *
    cpdef bytes aor_key_for_uri(self, Uri uri)
    cpdef list alternative_aor_keys(self, Uri uri)


cpdef bint is_ip_address(bytes host) except -1
