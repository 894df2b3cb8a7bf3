from proxy.core.proxy_request cimport ProxyRequest, lookup_contacts
from proxy.core.user cimport User
from proxy.registrar.lookup cimport Target
from proxy.sip.uri cimport Uri, parse_uri, unescape_user, uri_with

cdef _address_to_number(Target phone, Uri number)
