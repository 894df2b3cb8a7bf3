cimport cython
from proxy.api.public.operations cimport (
    anchor_unless_redirected, follow_if_redirected, make_authorization, save_and_respond,
)
from proxy.api.public.request cimport to_public_request
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.access.actor cimport is_in_called_tenant
from proxy.features.auth.sender cimport needs_authentication
from proxy.features.gateways.gateway_sets cimport find_source_gateway
from proxy.sip.grammar cimport as_bytes, ensure_str

@cython.final
cdef class Request(ProxyRequest):
    pass

cdef object _optional_text(object text)
