"""The state that features store in a dialog record: transfers, recording, topology hiding and trunks."""
