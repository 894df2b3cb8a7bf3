"""Calls whose sides see this server alone: what they would see else travels sealed."""
