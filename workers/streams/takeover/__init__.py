"""Resets the TCP connections of a failed node, so that its phones reconnect at once.

A valid RST needs the connection's current sequence number, which only the phone still knows. So the new active node
sends a *probe*: a segment to which the phone responds with an ACK. The kernel has no socket for that ACK, and responds
with the RST (RFC 9293 §3.5.1). A probe cannot harm a connection whose packets still reach the node that has it.
"""
