cimport cython

from proxy.registrar.record cimport binding_count
from proxy.shm.table cimport SharedHashTable
from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u32, put_u64

cdef int CSEQ_OFFSET, EXPIRES_OFFSET, MODIFIED_TIME_OFFSET, ORIGIN_NODE_OFFSET
cdef int BINDING_VERSION_OFFSET
cdef int HEADER_BYTES
cdef unsigned int _MAX_DB_CSEQ
cdef str _VERSION_PREFIX_IN_KV_STORE_COLUMN

@cython.locals(copy=bytearray, p="unsigned char *")
cpdef long long hash_static_binding_fields(bytes payload) except? 0
@cython.locals(key=bytes, payload=bytes, p="const unsigned char *", static_digest="long long",
               version="unsigned long long", new_version="unsigned long long",
               modified="long long", last_time="long long", cseq="unsigned int",
               refreshes=list, new_rows=dict, full_writes=list, rows=tuple, db_time=str)
cpdef object plan_location_writes(
    object changed_aors, SharedHashTable table, dict database_rows_by_aor,
    unsigned int local_node_id, object to_db_time
)
