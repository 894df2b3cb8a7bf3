"""The clusterer's side of the leases: their messages, probes and witness. The decisions are in proxy/cluster/lease."""
