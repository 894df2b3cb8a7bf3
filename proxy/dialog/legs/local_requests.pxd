from proxy.dialog.feature_state.topology_hiding cimport build_topology_hiding_contact, read_hiding_state
from proxy.dialog.view cimport Party
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.headers cimport parse_name_addr, split_commas
from proxy.sip.uri cimport parse_uri

cdef BytesBuilder _builder

cdef class InDialogDestination:
    cdef readonly bytes request_uri, next_hop
    cdef readonly tuple routes

cpdef InDialogDestination in_dialog_destination_of(bytes contact, bytes route_set, bytes nat_address)
cpdef bytes build_in_dialog_request(
    Party recipient, str method, long long cseq, InDialogDestination destination, bytes via_line, object content,
    bytes contact_host=*,
)
cpdef tuple build_from_and_to_headers(Party recipient)
cdef bytes _name_addr(bytes uri, bytes tag)
cdef bytes _contact_line(Party sender, str method, bytes host)
