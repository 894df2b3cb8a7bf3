"""Via branches, Route cookies and tokens that are signed with the cluster secret (R4)."""
