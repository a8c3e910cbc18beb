"""Formatting helpers, so that all commands and the status page show the same value in the same way.

``money_and_units`` formats single values, ``causes`` defines the names of causes of cost, ``columns`` aligns tables,
and ``json_output`` has what all JSON output shares.
"""
