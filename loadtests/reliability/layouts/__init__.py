"""Every call feature in every high availability layout, with each party at each site or node, and with faults.

Only `processes.py`, `hosts.py` and `__main__.py` use sockets and real time, so the simulation of whole nodes runs the
same matrix.
"""
