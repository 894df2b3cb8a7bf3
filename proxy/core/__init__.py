"""The stateful SIP proxy of RFC 3261 §16. This package imports no optional feature. Features attach
themselves through the hooks in hooks.py.
"""
