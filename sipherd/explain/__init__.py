"""`sipherd explain`: routes simulated calls through a real worker that has no SIP sockets and private tables."""
