"""Via branches, Route cookies and tokens that are signed with the cluster secret (rule R4 in
ARCHITECTURE.md).
"""
