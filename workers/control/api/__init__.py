"""The provisioning API below `/api/v1`; see docs/provisioning.md.

`endpoint` authenticates a request in the control process. A forked child process then parses it
(`requests`), runs it on the databases (`handler`) and makes the running server use the change
(`activation`).
"""
