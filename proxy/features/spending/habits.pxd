cimport cython

from proxy.core.context cimport WorkerContext
from proxy.dialog.billing.charge cimport Charge
from proxy.dialog.view cimport DialogView
from proxy.features.spending.totals cimport Totals

@cython.locals(day="long long", words=list, country=bytes, is_known=bint)
cpdef check_habits(
    WorkerContext worker, DialogView call, Totals totals, Charge charge, long long total, long long renewed
)
cdef Py_ssize_t _find_notable_amount(Charge charge) except? -1
