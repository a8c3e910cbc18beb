"""One module for each reason to disrupt a node, like Karpenter's disruption methods.

Start with ``method``, which has the base classes and the default algorithm. ``drift`` is a typical subclass: it only
says which nodes it applies to. ``run_in_order`` lists the methods, and runs them.
"""
