from proxy.sip.address cimport Address

cdef bytes _BROWSER_MARK

cpdef bint is_browser(Address source) except -1
