"""Via branches, Route cookies and tokens that are signed with the cluster secret. Any worker or
node that has the secret can verify them (rule R4, "Branches are computed", in ARCHITECTURE.md).
"""
