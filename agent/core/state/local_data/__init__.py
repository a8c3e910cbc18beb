"""Finds the data on nodes' own disks. ``finder`` merges ``from_volumes``, ``from_pods`` and ``from_records``."""
