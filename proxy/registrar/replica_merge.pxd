cimport cython

from proxy.shm.named_values cimport validate_and_count_name_value_pairs
from proxy.versions.record_codec cimport RecordCodec
from proxy.registrar.record cimport (
    binding_count,
    offset_after_binding_strings,
    read_binding_text_field,
    offset_of_binding_string,
)
from proxy.shm.hash_functions cimport fnv1a, fnv1a_slice, hash_64bit_words, mix64
from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u32, put_u64
from proxy.sip.bytes_builder cimport BytesBuilder

cdef int CSEQ_OFFSET, EXPIRES_OFFSET, FLAGS_OFFSET, STRING_LENGTHS_OFFSET, ORIGIN_NODE_OFFSET
cdef int REG_ID_OFFSET, STRINGS_START_OFFSET, BINDING_HEADER_BYTES
cdef int CONTACT_STRING_INDEX, FORMAT_VERSION, HEADER_BYTES, SIP_INSTANCE_STRING_INDEX
cdef int TOMBSTONE_FLAG
cdef int BINDING_STRING_COUNT
cdef int FORMAT_VERSION_WITHOUT_STRINGS, _DELTA_RECORD_HASH_BYTES, MAX_BINDINGS
cdef int _MAX_LOCATION_RECORD_BYTES
cdef unsigned long long _U64_MASK
cdef BytesBuilder _scratch_record_builder

@cython.locals(reg_id="unsigned int")
cpdef bytes binding_merge_key(bytes payload, Py_ssize_t offset)
@cython.locals(value="unsigned long long", version="unsigned long long",
               expires="unsigned long long", start=Py_ssize_t)
cpdef unsigned long long _binding_fingerprint(bytes payload, Py_ssize_t offset) except? 0
@cython.locals(
    remote_value="unsigned long long", local_value="unsigned long long", origin="unsigned int",
    our_origin="unsigned int",
)
cpdef bint _is_peer_binding_newer(
    bytes remote, Py_ssize_t offset, bytes local, Py_ssize_t local_offset
) except *
cdef tuple _tie_break_key(bytes payload, Py_ssize_t offset)
cdef bytes _raw_string_fields_of_binding(bytes payload, Py_ssize_t offset)
@cython.locals(count=Py_ssize_t, index=Py_ssize_t, remote_wins=Py_ssize_t, newest_bindings=dict)
cpdef bytes _merge_location_records(bytes local, bytes remote)
@cython.locals(merge_key=bytes, current=tuple)
cdef bint _keep_newer_binding(dict newest_bindings, bytes payload, Py_ssize_t offset) except *
@cython.locals(wildcard_record=bytes, wildcard_offset=Py_ssize_t, payload=bytes, offset=Py_ssize_t,
               local_count=Py_ssize_t)
cdef bytes _apply_wildcard_removal(dict newest_bindings, bytes local, bytes remote)
@cython.locals(value="unsigned long long", other_value="unsigned long long")
cpdef bint _is_binding_older(
    bytes payload, Py_ssize_t offset, bytes other, Py_ssize_t other_offset
) except -1
@cython.locals(
    count=Py_ssize_t, head=bytearray, pieces=list, size=Py_ssize_t, header_offset=Py_ssize_t,
    payload=bytes, offset=Py_ssize_t, text=bytes,
)
cpdef bytes _build_location_record(list bindings)
@cython.locals(expires="unsigned int")
cdef bint _is_expired(bytes payload, Py_ssize_t offset, unsigned int local_node,
    unsigned long long now_s,
                   unsigned long long grace_s, unsigned long long tombstone_cutoff) except *

@cython.locals(p="const unsigned char *", size=Py_ssize_t, index=Py_ssize_t,
               version="unsigned long long")
cdef bint _is_valid_delta(bytes record_data) except *


cdef class BindingsCodec(RecordCodec):
    @cython.locals(
        count=Py_ssize_t, index=Py_ssize_t, offset=Py_ssize_t, extensions_offset=Py_ssize_t
    )
    cpdef bint is_valid_body(self, bytes record_data) except -1
    @cython.locals(p="const unsigned char *", index=Py_ssize_t, highest="unsigned long long",
                   version="unsigned long long")
    cpdef unsigned long long highest_replication_version(self, bytes record_data) except? 0
    @cython.locals(index=Py_ssize_t, offset=Py_ssize_t, live_hash="unsigned long long",
                   tombstone_hash="unsigned long long")
    cpdef int compute_anti_entropy_checksums(self, bytes record_data) except -1
    @cython.locals(p="const unsigned char *")
    cpdef unsigned long long hash_static_fields(self, bytes record_data) except? 0
    @cython.locals(p="const unsigned char *", end=Py_ssize_t, draft=BytesBuilder,
                   q="unsigned char *")
    cpdef bytes encode_delta(self, bytes record_data, unsigned long long static_fields_hash)
    @cython.locals(end=Py_ssize_t, draft=BytesBuilder, q="unsigned char *", expanded=bytes)
    cpdef bytes rebuild_record_from_delta(self, bytes record_data, bytes local_record)
    cpdef bytes merge(self, bytes local, bytes remote)
    @cython.locals(
        count=Py_ssize_t, index=Py_ssize_t, expired_count=Py_ssize_t, offset=Py_ssize_t,
        selected=list,
    )
    cpdef bytes copy_without_expired_entries(
        self, bytes record_data, unsigned int local_node_id, unsigned long long now_s,
        unsigned long long grace_s, unsigned long long tombstone_cutoff,
    )
