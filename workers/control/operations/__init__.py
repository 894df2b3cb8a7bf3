"""What staff and programs can see and do. The console and the REST API both call these functions.

Each takes an `OperationContext`, enforces its operator's access level and tenant, and raises `ApiProblem`. They run in
a fork of the control process, so they may block.
"""
