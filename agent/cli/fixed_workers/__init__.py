"""Reads what `joinery cost`, `import node` and `replace` need to know of the fixed workers."""
