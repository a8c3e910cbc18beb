"""Lowers the estimated allocatable resources of an instance type if its real nodes report less.

``reports`` remembers what nodes have reported, and ``corrections`` decides what to believe, and applies it.
"""
