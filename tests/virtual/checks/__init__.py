"""The record of what has happened in virtual time, and what must hold in it."""
