cimport cython
from proxy.registrar.domains cimport Domains, is_ip_address

@cython.locals(first=bytes, domain=bytes)
cpdef bint has_several_tenants(Domains domains) except -1
@cython.locals(domain=bytes, other_domain=bytes, tenant=bytes)
cpdef bint are_in_same_tenant(Domains domains, bytes aor, bytes other_aor) except -1
