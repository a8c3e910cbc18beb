"""One module for each reason to disrupt a node, like Karpenter's disruption methods.

Start with ``method``, which has the base classes and the default algorithm. ``drift`` is a typical subclass: it only
says which nodes it applies to. ``disrupt.METHODS``, in the parent package, lists the methods in the order they run.
"""
