"""What only we can have made: branches, cookies and tokens with the cluster's signature (R4)."""
