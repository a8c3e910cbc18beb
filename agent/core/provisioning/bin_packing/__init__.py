"""Packs pods onto the cheapest set of new nodes."""
