"""Prints plans and what follows from them: `joinery plan`, `explain`, `workloads` and `types`."""
