"""The REST API below `/api/v1`; see docs/provisioning.md.

`endpoint` authenticates a request in the control process. `routes` names the function that executes it in a fork, which
parses the request and calls `workers/control/operations`.
"""
