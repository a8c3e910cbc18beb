"""Generates the CRDs, the reference pages and other files, for `make generate`."""
