from proxy.api.public.request_fields cimport RequestFields
from proxy.api.public.saved_changes cimport (
    SavedChanges, checkpoint_request_changes, roll_back_request_changes,
)
from proxy.api.public.values cimport encode_text, to_internal_target

cdef int ROUTE

cdef class RequestEditor(RequestFields):
    pass
