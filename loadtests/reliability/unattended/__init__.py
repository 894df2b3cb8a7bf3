"""The pair of docs/provider.md on machines that boot systemd, through the events of its life."""
