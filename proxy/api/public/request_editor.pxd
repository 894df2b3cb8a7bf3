cimport cython
from proxy.api.public.operations cimport anchor_unless_redirected
from proxy.api.public.request_fields cimport RequestFields
from proxy.api.public.saved_changes cimport (
    SavedChanges, checkpoint_request_changes, roll_back_request_changes,
)
from proxy.api.public.values cimport encode_text, to_internal_target
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.caller_id.screening cimport apply_screening
from proxy.sip.grammar cimport as_bytes, ensure_str
from proxy.sip.headers cimport NameAddr, parse_name_addr, rewrite_name_addr
from proxy.sip.uri cimport parse_uri, uri_with

cdef int FROM, ROUTE, TO

cdef class RequestEditor(RequestFields):
    pass

@cython.locals(address=NameAddr)
cdef _change_name_addr(ProxyRequest request, int header, object display, object uri, object user, object host)
cdef _hide_topology(ProxyRequest request, bytes flags, bytes call_id_prefix)
