"""The policy API: the request, response and server objects that a routing policy works with. They
are built on the proxy core and the optional features.
"""
