cimport cython
from proxy.features.auth.directory_records cimport DirectoryRecords
from proxy.features.auth.result_cache cimport CachedUserQueryResult, make_user_query_result
from proxy.features.auth.user_queries cimport AliasQuery, SubscriberQuery, UserQuery

@cython.locals(rows=bytes)
cpdef CachedUserQueryResult read_directory_result(DirectoryRecords records, UserQuery query)
@cython.locals(by_domain=dict, domain=str, record=str, realm=str)
cdef bytes _read_credentials(DirectoryRecords records, SubscriberQuery query)
cdef bytes _read_owner(DirectoryRecords records, AliasQuery query)
cdef str _decode(bytes text)
