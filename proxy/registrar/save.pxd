cimport cython

from proxy.shm.table cimport Table
from proxy.versions.hlc cimport HybridClock
from proxy.registrar.binding cimport Binding, Faults, decode, encode
from proxy.registrar.commit cimport commit_record
from proxy.registrar.domains cimport Domains
from proxy.registrar.lookup cimport lookup, registered_from
from proxy.registrar.binding_update cimport Plan, make_plan
from proxy.shm.packed cimport get_u32
from proxy.registrar.record cimport (
    binding_count, contact_lines, due_at, find_contact, highest_version, is_live,
    patched, same_string, units_of,
)
from proxy.registrar.registration cimport Registration, read_registration, reg_id_of
from proxy.registrar.rules cimport RegistrarRules
from proxy.registrar.tombstones cimport buried, tombstones_of
from proxy.registrar.fast_refresh cimport UsualRefresh
from proxy.sip.address cimport Address
from proxy.sip.headers cimport ContactValue
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri

cdef int ATTEMPTS
cdef int AT_CSEQ, AT_REG_ID, CALL_ID, INSTANCE, PATH, RECEIVED, SOCKET, TAG, USER_AGENT


@cython.final
cdef class RegisterResult:
    cdef readonly int status
    cdef readonly bytes reason, headers, aor
    cdef readonly bint changed


@cython.locals(result=RegisterResult)
cpdef RegisterResult make_result(int status, bytes reason, bytes headers, bytes aor)
@cython.locals(contact=ContactValue, at=Py_ssize_t)
cdef Py_ssize_t _plain_refresh(bytes payload, Py_ssize_t count, Registration wanted) except -1
@cython.locals(headers=bytes)
cdef RegisterResult _answer(Registration wanted, bytes record, Py_ssize_t count)


@cython.final
cdef class Registrar:
    cdef readonly Table table
    cdef public RegistrarRules rules
    cdef readonly HybridClock clock
    cdef readonly Faults faults
    cdef UsualRefresh usual
    cdef public object witness
    @cython.locals(table=Table, rules=RegistrarRules, faults=Faults, usual=UsualRefresh,
                   wanted=Registration, refreshed=RegisterResult, result=RegisterResult,
                   aor=bytes, headers=bytes, now="long long", _=int)
    cpdef RegisterResult save(self, Message request, Address source, bytes listener,
                              long long now_ms)
    @cython.locals(domains=Domains, targets=list, key=bytes)
    cpdef list phones_of(self, Uri uri, str method, unsigned int now)
    @cython.locals(payload=bytes, count=Py_ssize_t, at=Py_ssize_t, single=bint)
    cdef RegisterResult attempt(self, Registration wanted)
    @cython.locals(contact=ContactValue, record=bytes, due="unsigned int",
                   units="unsigned int", result=RegisterResult)
    cdef RegisterResult refresh(self, Registration wanted, bytes payload, Py_ssize_t count,
                                unsigned long long stamp, Py_ssize_t at)
    @cython.locals(stored=list, live=list, rules=RegistrarRules, each_leaves_one=bint, gone=list,
                   plan=Plan, record=bytes, version="unsigned long long", binding=Binding,
                   kept=list, result=RegisterResult, has_room=bint)
    cdef RegisterResult replace(self, Registration wanted, bytes payload, Py_ssize_t count,
                                unsigned long long stamp)
