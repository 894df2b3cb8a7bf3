cimport cython

from proxy.core.context cimport WorkerContext
from proxy.dialog.billing.account cimport extract_user_at_host
from proxy.dialog.view cimport Party
from proxy.registrar.binding cimport Binding
from proxy.registrar.devices cimport arrival_time_ms, contact_hostport, device_address, find_device
from proxy.registrar.save cimport Registrar
from proxy.sip.uri cimport parse_uri

cdef bytes MOVES_FIELD

@cython.locals(registrar=Registrar, record=bytes)
cpdef bytes read_location_record(WorkerContext worker, bytes uri)
@cython.locals(account=bytes, user_uri=bytes, record=bytes, nat_address=bytes)
cpdef Binding find_moved_party(WorkerContext worker, Party party)
cpdef Binding find_moved_phone(WorkerContext worker, bytes user_uri, bytes contact, bytes address)
cdef bint _may_have_moved(bytes record, bytes address) except -1
@cython.locals(binding=Binding, device=Binding)
cdef Binding _find_new_binding(
    WorkerContext worker, bytes record, bytes user_uri, bytes contact, tuple addresses, object since_ms
)
