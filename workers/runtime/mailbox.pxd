from proxy.shm.inbox cimport InterProcessQueue
from workers.system.wakeups cimport wake_inbox_owner

cpdef bint push_and_wake(InterProcessQueue inbox, object eventfd, bytes data) except -1
