cimport cython
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.profiles cimport DialogProfiles
from proxy.dialog.tracker cimport DialogTracker

cdef bytes CALL_INDEX_PROFILE

@cython.locals(profiles=DialogProfiles, dialog=Dialog)
cpdef Dialog find_labelled_call(DialogTracker tracker, bytes label)
