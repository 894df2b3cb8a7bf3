"""Cython's shared utility code, such as argument parsing, that all compiled modules use.

`setup.py` makes Cython generate the contents.
"""
