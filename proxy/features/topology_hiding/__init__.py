"""Topology hiding: each party sees only this server's addresses. The removed Via, Route and Contact
values are encrypted into the message or kept in the dialog record.
"""
