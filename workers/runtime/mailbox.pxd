from proxy.shm.inbox cimport Inbox
from workers.system.wakeups cimport wake_inbox_owner

cpdef bint push_and_wake(Inbox inbox, object eventfd, bytes data) except -1
