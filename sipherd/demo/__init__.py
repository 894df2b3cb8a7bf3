"""`sipherd demo`: a failover between two real nodes on the loopback interface, as phones see it."""
