from proxy.features.uac.dialog_client cimport DialogClient

cdef class ByeSender(DialogClient):
    pass
