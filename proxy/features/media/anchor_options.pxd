cimport cython
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.dialog_tracking.profiles cimport track_call
from proxy.features.media.anchoring cimport MediaAnchor
from proxy.features.media.session cimport MediaSession

@cython.locals(media=MediaAnchor, session=MediaSession)
cpdef bint anchor_request_media(
    ProxyRequest request, object caller_profile=*, object callee_profile=*, object networks=*,
    object record=*, object relay_set=*, object codecs=*) except -1
