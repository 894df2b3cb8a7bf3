"""Parts of the build script, setup.py, that optimise the C code which Cython generates."""
