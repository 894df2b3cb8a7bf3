from proxy.shm.inbox cimport InterProcessQueue
from workers.system.wakeups cimport wake_process_reading_inbox

cpdef bint enqueue_message_and_wake_reader(
    InterProcessQueue inbox, object eventfd, bytes message
) except -1
