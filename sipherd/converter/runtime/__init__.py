"""Helper functions whose source is copied into the converted policies that use them.

A helper may therefore use only other helpers, built-ins, the modules that source.py lists, and the
constants that the policy defines.
"""
