from proxy.registrar.lookup cimport Target
from proxy.sip.uri cimport Uri

cdef _address_to_number(Target phone, Uri number)
