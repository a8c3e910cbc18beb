"""Chooses the cheapest set of new nodes for some pending pods.

This is bin packing with several resources (CPU, memory, pod slots, ...) and with bins of many sizes and prices. Each
pod's zone has been chosen before, and limits are checked afterwards; see ``provisioning.scheduler``.

Read the modules in this order:

* ``pool_offerings`` lists what can be launched, and ``offering_masks`` represents sets of that as bit masks.
* ``label_index`` and ``offering_index`` find such sets, and ``index_cache`` keeps the indexes between decisions.
* ``launch_offerings`` narrows a set to what one launch can list.
* ``problem`` defines the input and the output, and ``node_being_filled`` adds pods to one node, within ``min_values``.
* ``cheapest_nodes`` is the entry point. It solves small problems exactly, and compares heuristics for large ones.
* ``greedy_heuristic`` is the main heuristic. It packs the pods in the order that ``batches`` gives, and tries
  the instance types that ``trial_types`` chooses. ``even_filling`` fills each node, and ``strategies`` values it.
  ``tightest_cap`` finds how many nodes anti-affinity forces.
* ``linear_program`` computes a price for each resource, which guides that heuristic.
* ``lower_bound`` uses such prices to prove how far a result can be from the optimum.
"""
