"""The route set, address, reachability and CSeq numbers for in-dialog requests to a party."""
