"""Parts of the build script, setup.py, and the debug build."""
