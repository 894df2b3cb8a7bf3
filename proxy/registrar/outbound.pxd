from proxy.sip.message cimport Message
