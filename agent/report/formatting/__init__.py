"""Formats numbers, tables and JSON alike for all output."""
