from proxy.api.public.request_dialog cimport RequestDialog
from proxy.api.public.values cimport encode_text
from proxy.sip.grammar cimport as_bytes

cdef class RequestPbx(RequestDialog):
    pass
