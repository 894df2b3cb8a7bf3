cimport cython

from proxy.dialog.view cimport Party

@cython.locals(own="unsigned int", base="unsigned int", prior_shift="unsigned int")
cpdef unsigned int translate_cseq_for_forwarding(Party recipient, unsigned int received_cseq) except? 0
@cython.locals(own="unsigned int", base="unsigned int", prior_shift="unsigned int")
cpdef unsigned int cseq_before_forwarding(Party recipient, unsigned int sent_cseq) except? 0
@cython.locals(own="long long", base="long long", shift="long long", received="long long")
cpdef allocate_cseq(Party recipient, long long resent_cseq=*)
