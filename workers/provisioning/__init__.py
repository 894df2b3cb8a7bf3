"""Validates and stores users, aliases, domains, addresses, gateways and routes.

This is the database side of the provisioning API (`workers/control/api`) and of `sipherd db import`
and `export`. It is not a process: it runs in the command line and in forks of the control process.
"""
