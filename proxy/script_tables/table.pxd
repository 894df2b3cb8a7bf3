cimport cython
from proxy.script_tables.record cimport (
    ScriptTableRecord, decode_script_table_record, encode_script_table_record,
)
from proxy.shm.table cimport SharedHashTable
from proxy.versions.hlc cimport HybridClock, version_timestamp_ms

cdef int MAX_COMMIT_ATTEMPTS, _MAX_EVICTIONS_PER_WRITE
cdef Py_ssize_t MAX_SCRIPT_TABLE_KEY_BYTES

@cython.final
cdef class ScriptTable:
    cdef readonly SharedHashTable records
    cdef bytes _key_prefix
    cdef object _before_write_hook, _request
    cdef bint _is_cache
    cdef readonly object _default_ttl_s, _context
    @cython.locals(view=ScriptTable)
    cpdef ScriptTable with_write_hook(self, object before_write, object request)
    @cython.locals(body=bytes)
    cpdef object get(self, object key, object default=*)
    cdef object _expiry_ms(self, object seconds, object now_ms)
    @cython.locals(name=bytes)
    cdef bytes _storage_key(self, object key)
    @cython.locals(clock=HybridClock, storage_key=bytes, old_record=ScriptTableRecord, new_record=ScriptTableRecord)
    cdef tuple _update_record(self, object key, object update)

cpdef ScriptTableRecord decode_record_or_default(bytes body)
cdef object _validate_number(object value)
@cython.locals(due_ms="unsigned long long")
cdef bint _commit_decoded_record(
    SharedHashTable records, bytes name, unsigned long long cas_token, ScriptTableRecord record,
    bytes body,
    object counters, bint is_cache,
) except -1
cpdef bint write_replicated_record(
    SharedHashTable table, bytes key, unsigned long long cas_token, bytes record_data,
    object counters, bint is_cache,
) except -1
