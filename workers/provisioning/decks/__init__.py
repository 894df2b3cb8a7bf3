"""Imports carriers' rate decks. `store.py` has the operations, and the other modules read and compare decks."""
