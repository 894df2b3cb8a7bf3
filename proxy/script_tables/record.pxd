cimport cython
from proxy.shm.packed cimport (
    immutable_copy, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64, zeroed_buffer,
)
from proxy.sip.bytes_builder cimport put_bytes
from proxy.sip.grammar cimport slice_bytes

cdef Py_ssize_t _RECORD_HEADER_BYTES, _NODE_VALUE_HEADER_BYTES, _INTEGER_VALUE_BYTES
cdef Py_ssize_t _INTEGER_VALUE_MARKER
cdef Py_ssize_t MAX_SCRIPT_TABLE_VALUE_BYTES
cdef unsigned long long _SIGN_BIT, _U32_MASK

@cython.final
cdef class NodeShareOfTableValue:
    cdef readonly tuple version_at_creation
    cdef readonly unsigned long long change_count, expires_at_ms
    cdef readonly object value

@cython.final
cdef class ScriptTableRecord:
    cdef readonly tuple deleted_up_to_version, node_values
    cdef readonly unsigned long long tombstone_expires_at_ms
    @cython.locals(part=NodeShareOfTableValue)
    cpdef unsigned long long latest_expiry_ms(self, unsigned long long at_least_ms) except? 0
    @cython.locals(live=list, part=NodeShareOfTableValue, total=object)
    cpdef object value(self, unsigned long long now_ms)
    @cython.locals(part=NodeShareOfTableValue)
    cpdef list unexpired_per_node_values(self, unsigned long long now_ms)
    @cython.locals(cleared=ScriptTableRecord)
    cpdef ScriptTableRecord with_value(
        self, object value, unsigned long long expires_at_ms, tuple node_version,
        unsigned long long now_ms)
    @cython.locals(part=NodeShareOfTableValue, until_ms="unsigned long long")
    cpdef ScriptTableRecord as_tombstone(self, tuple node_version, unsigned long long now_ms)
    @cython.locals(
        live=list, part=NodeShareOfTableValue, own_part=NodeShareOfTableValue,
        shared_expiry_ms="unsigned long long"
    )
    cpdef ScriptTableRecord with_counter_incremented(
        self, object amount, unsigned long long expires_at_ms, tuple node_version,
        unsigned long long now_ms,
        bint reset_expiry=*)
    @cython.locals(part=NodeShareOfTableValue, parts=dict)
    cdef ScriptTableRecord _with_node_value(
        self, NodeShareOfTableValue new_value, list unexpired_values
    )

cdef object _check_integer_range(object value)
cdef object _int_or_zero(object value)
@cython.locals(size=Py_ssize_t, part=NodeShareOfTableValue, body=bytearray, p="unsigned char *",
               offset=Py_ssize_t, text=bytes)
cpdef bytes encode_script_table_record(ScriptTableRecord record)
@cython.locals(
    p="const unsigned char *", deleted_up_to=tuple, previous=tuple, created=tuple, parts=list,
    offset=Py_ssize_t, start=Py_ssize_t, end=Py_ssize_t, size=Py_ssize_t,
)
cpdef ScriptTableRecord decode_script_table_record(bytes body)
cdef object _to_signed_64(unsigned long long unsigned)
