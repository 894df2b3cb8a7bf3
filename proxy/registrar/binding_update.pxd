cimport cython

from proxy.registrar.binding cimport Binding
from proxy.registrar.registration cimport Registration, check_contact, reg_id_of
from proxy.registrar.rules cimport RegistrarRules
from proxy.registrar.tombstones cimport all_of_them
from proxy.sip.headers cimport ContactValue
from proxy.sip.uri cimport Uri, parse_uri, uri_equal

cdef int BEHIND_NAT, SIP_PORT
cdef bytes PUSH, SINCE


@cython.final
cdef class Plan:
    cdef readonly list bindings, changed, missed
    cdef readonly int repeats, removed, added, moved

    cpdef bint touched(self, Binding binding)


@cython.locals(plan=Plan, binding=Binding, contact=ContactValue)
cpdef Plan make_plan(list live, Registration wanted)
@cython.locals(uri=Uri, seconds="long long", binding=Binding)
cdef _apply(Plan plan, ContactValue contact, Registration wanted)
@cython.locals(binding=Binding)
cdef Binding _named(ContactValue contact)
cdef int _remove(Plan plan, Binding binding) except -1
cdef bint _has_moved(Binding binding, Uri uri, Registration wanted) except *
@cython.locals(uri=Uri)
cdef bytes _place_of(bytes contact)
@cython.locals(new=Binding, old=Binding)
cdef int _leave_old_places(Plan plan, Registration wanted) except -1
cdef bint _is_repeat(Binding binding, ContactValue contact, long long seconds,
                     Registration wanted) except -1
@cython.locals(reg_id="long long", instance=bytes, binding=Binding, woken=Binding)
cdef Binding _matching(list bindings, ContactValue contact, Uri uri, Registration wanted)
cdef bint _is_equal(bytes stored, Uri uri) except -1
@cython.locals(rules=RegistrarRules)
cdef int _fill(Binding binding, ContactValue contact, Registration wanted) except -1
@cython.locals(
    rules=RegistrarRules, surplus=Py_ssize_t, own=list, others=list, old=list, binding=Binding
)
cdef int _make_room(Plan plan, Registration wanted) except -1
