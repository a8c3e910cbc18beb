"""Predicts which fixed workers can go, where their pods would run, and what that saves."""
