"""What an in-dialog request to a party needs: its route set, address, reachability and CSeq numbers."""
