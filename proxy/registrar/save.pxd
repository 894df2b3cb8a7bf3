cimport cython

from proxy.shm.table cimport SharedHashTable
from proxy.versions.hlc cimport HybridClock
from proxy.registrar.binding cimport Binding, LocationErrorCounts, decode_bindings, encode_bindings
from proxy.registrar.commit cimport commit_location_record
from proxy.registrar.domains cimport Domains
from proxy.registrar.lookup cimport lookup, read_source_hosts_of_binding
from proxy.registrar.binding_update cimport BindingUpdate, compute_binding_update
from proxy.shm.packed cimport get_u32
from proxy.registrar.record cimport (
    binding_count, build_contact_header_lines, next_binding_cleanup_time, find_contact_offset,
    highest_replication_version,
    is_binding_live,
    copy_with_refreshed_binding, binding_text_field_equals, count_bindings_without_tombstones,
)
from proxy.registrar.registration cimport ParsedRegister, parse_register_request, contact_reg_id
from proxy.registrar.rules cimport RegistrarRules
from proxy.registrar.tombstones cimport combine_bindings_and_tombstones, make_binding_tombstones
from proxy.sip.address cimport Address
from proxy.sip.headers cimport ContactValue
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri

cdef int MAX_COMMIT_ATTEMPTS, REQUIRE, SUPPORTED
cdef int CSEQ_OFFSET, REG_ID_OFFSET, CALL_ID_STRING_INDEX, SIP_INSTANCE_STRING_INDEX
cdef int PATH_STRING_INDEX
cdef int RECEIVED_ADDRESS_STRING_INDEX
cdef int SOCKET_STRING_INDEX, SHARING_TAG_STRING_INDEX, USER_AGENT_STRING_INDEX


@cython.final
cdef class RegisterResult:
    cdef readonly int status
    cdef readonly bytes reason, headers, aor
    cdef readonly bint is_record_changed


cdef bint _may_use_outbound(Message request, bytes contact_headers) except -1
@cython.locals(result=RegisterResult)
cpdef RegisterResult _make_result(int status, bytes reason, bytes headers, bytes aor)
@cython.locals(contact=ContactValue, offset=Py_ssize_t)
cdef Py_ssize_t _find_refreshed_binding(
    bytes payload, Py_ssize_t count, ParsedRegister registration
) except -1
@cython.locals(headers=bytes)
cdef RegisterResult _make_200_ok_result(ParsedRegister registration, bytes record, Py_ssize_t count)


@cython.final
cdef class Registrar:
    cdef readonly SharedHashTable location_table
    cdef public RegistrarRules rules
    cdef readonly HybridClock record_version_clock
    cdef readonly LocationErrorCounts error_counts
    cdef public object on_binding_event
    @cython.locals(table=SharedHashTable, rules=RegistrarRules, errors=LocationErrorCounts,
                   registration=ParsedRegister, result=RegisterResult,
                   aor=bytes, now="long long", _=int)
    cpdef RegisterResult save(self, Message request, Address source, bytes listener,
                              long long now_ms)
    @cython.locals(domains=Domains, targets=list, key=bytes)
    cpdef list lookup_targets(self, Uri uri, str method, unsigned int now)
    @cython.locals(payload=bytes, count=Py_ssize_t, offset=Py_ssize_t, is_single_refresh=bint)
    cdef RegisterResult try_register(self, ParsedRegister registration)
    @cython.locals(contact=ContactValue, record=bytes, next_expiry_at="unsigned int",
                   gauge_value="unsigned int", result=RegisterResult)
    cdef RegisterResult _refresh_binding(self, ParsedRegister registration, bytes payload,
        Py_ssize_t count,
                                unsigned long long cas_token, Py_ssize_t offset)
    @cython.locals(
        stored=list, live=list, rules=RegistrarRules, needs_tombstones=bint, tombstones=list,
        update=BindingUpdate, record=bytes, version="unsigned long long", binding=Binding,
        bindings=list, result=RegisterResult, has_capacity=bint,
    )
    cdef RegisterResult _update_bindings(self, ParsedRegister registration, bytes payload,
        Py_ssize_t count,
                                unsigned long long cas_token)
