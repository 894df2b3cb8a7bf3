cimport cython
from proxy.api.public.values cimport User, decode_text, encode_text, to_public_user, with_account
from proxy.core.context cimport WorkerContext
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.runner cimport PolicyRunner
from proxy.core.user cimport User as InternalUser
from proxy.features.access.actor cimport find_tenant
from proxy.features.auth.directory cimport DirectoryEntry, UserDirectory

@cython.final
cdef class SettingsReader:
    cdef readonly object schema
    cdef WorkerContext _worker
    cdef dict _occurrences_by_user
    cpdef object load(self, DirectoryEntry user, str inherited)

@cython.final
cdef class Account:
    cdef WorkerContext _worker
    cdef DirectoryEntry _entry
    cdef InternalUser _user
    cdef object _settings, _tenant, _profile
    @cython.locals(directory=UserDirectory)
    cdef object _read_profile(self)
    @cython.locals(directory=UserDirectory)
    cdef object _get_tenant(self)
    cdef SettingsReader _require_reader(self)
    cdef DirectoryEntry _require_entry(self)

@cython.locals(entry=DirectoryEntry, directory=UserDirectory)
cpdef User get_with_settings(WorkerContext worker, InternalUser user)
@cython.locals(account=Account)
cpdef User without_settings(WorkerContext worker, InternalUser user)
@cython.locals(directory=UserDirectory)
cdef bint _is_read_by_policy(WorkerContext worker) except -1
cdef UserDirectory _require_directory(WorkerContext worker)
