"""Adds *fallbacks* to a launch: further offerings that EC2 may pick if it has no capacity for the cheapest one.

* ``adder``: finds them, and adds as many as the limits allow.
* ``required_by_min_values``: adds those that a NodePool's minValues require, or cancels launches.
"""
