cimport cython
from proxy.core.context cimport WorkerContext
from proxy.features.auth.directory_records cimport (
    DirectoryRecords, Profile, decode_profile, decode_tenant, is_public_number,
)

@cython.final
cdef class DirectoryEntry:
    cdef readonly str name, domain, stored_settings

@cython.final
cdef class UserDirectory:
    cdef readonly WorkerContext worker
    cdef public bint is_read_by_policy
    cdef DirectoryRecords _records
    cdef object _send_query
    cdef bint _use_domain
    cpdef DirectoryEntry get_user(self, str name, str domain)
    cpdef bint is_complete(self) except -1
    @cython.locals(tenants=dict)
    cpdef object get_tenant(self, str domain)
    @cython.locals(profiles=dict, is_e164=bint)
    cpdef Profile get_profile(self, str name, str domain)
    @cython.locals(owners=dict, name=str, domain=str)
    cpdef bytes get_alias_owner(self, bytes alias, bytes host)
    cdef DirectoryEntry _select_user(self, str name, str domain, dict users)
    cdef Profile _select_profile(self, str name, str domain, dict profiles, object tenant)
    cdef str _resolve_domain(self, str domain, dict found)
    cdef str _select_domain(self, str number, list candidates)
    cdef list _list_visible_domains(self, str number, str domain, dict found)
    cdef dict _get(self, bytes kind, str name, str domain)
