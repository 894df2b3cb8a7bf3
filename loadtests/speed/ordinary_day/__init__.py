"""The headline benchmark: a provider's ordinary day, on sipherd and on Kamailio."""
