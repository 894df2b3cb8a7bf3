"""`sipherd demo`: a failover between two real nodes on the loopback interface, and a small provider on them."""
