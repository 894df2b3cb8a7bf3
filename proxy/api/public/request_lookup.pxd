from proxy.api.public.request_editor cimport RequestEditor
from proxy.api.public.server cimport MappedAwaitable
from proxy.api.public.values cimport parse_uri_from_policy, encode_text, to_public_target
from proxy.sip.grammar cimport ensure_str
from proxy.sip.uri cimport parse_uri

cdef class RequestLookup(RequestEditor):
    pass
