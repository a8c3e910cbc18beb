"""Decides in which topology domains, such as zones, spread, affinity and anti-affinity allow one more pod.

``tables`` counts the pods in each domain for a whole scheduling run, and ``rules`` checks one group of equal pods
against those counts. ``spread_counts`` is the table of a spread constraint. Rules about the hostname are in
``scheduling.hostname_constraints``.
"""
