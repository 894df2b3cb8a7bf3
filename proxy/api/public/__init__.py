"""The classes and decorators that the package `sipherd` exports.

Each class is a view of an internal object. It converts between `str` and bytes, keeps no state of
its own, and shows only documented names.
"""
