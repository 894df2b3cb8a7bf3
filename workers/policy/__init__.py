"""Compiles, loads and checks the policy, the operator's routing script."""
