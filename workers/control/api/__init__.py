"""The provisioning API below `/api/v1`; see docs/provisioning.md.

`endpoint` authenticates a request in the control process. `routes` names the function that executes it in a fork.
For a record, that parses it (`requests`), runs it on the databases (`handler`) and makes the running server use the
change (`activation`).
"""
