cimport cython

from proxy.dialog.billing.charge cimport Charge, compute_cost, find_capped_charge
from proxy.dialog.billing.reservation cimport Hold, read_reservation
from proxy.dialog.view cimport DialogView
from proxy.features.spending.slices cimport extract_tenant
from proxy.features.spending.totals cimport Totals
from proxy.script_tables.table cimport ScriptTable

@cython.locals(charge=Charge, totals=Totals, unpaid_by_account=dict, hold=Hold, used="long long")
cpdef settle_call(ScriptTable table, DialogView call, long long now)
