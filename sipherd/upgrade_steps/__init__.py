"""The steps of an upgrade from release 1.4, which `sipherd check` lists.

The server uses nothing of this package, so it can be deleted when upgrades from 1.4 are no longer supported.
"""
