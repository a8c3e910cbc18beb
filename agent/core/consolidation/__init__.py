"""Finds nodes whose pods would run more cheaply on other nodes, or on cheaper new ones.

``core.disruption.methods.underutilization`` chooses the candidates, calls this package, and disrupts the nodes. Empty
nodes are not handled here. Prices are in nano-dollars per hour throughout.

* ``underutilized_nodes``: the strategy, that is, which sets of nodes to try and in what order. Start here.
* ``node_rankings``: ranks the nodes for that strategy. ``single_node_verdicts`` judges them one by one.
* ``find_commands``: runs that strategy with the real scheduler. ``search_space`` has its candidates and estimates.
* ``phase_out``: chooses the nodes that should be removed once their pods have finished.
* ``why_unconsolidated``: explains why the other nodes are not consolidated.
* ``replacement_planner``: finds the replacement for one set of nodes. ``objections`` describes how that can fail.
* ``validation``: checks a result again, because the cluster changes while the search runs.

They use quick estimates (``fit_on_existing_nodes``, ``price_on_new_nodes`` and ``node_estimates``), and these rules:

* ``savings``: a saving must justify the evictions that it takes.
* ``cpu_credits``: a burstable instance may cost more than its list price.
* ``serving_replicas``: a Service's replicas must not end up on one node. ``replica_spread`` enforces that in the plan,
  and ``colocation_risk`` predicts whether kube-scheduler will follow the plan.
* ``pod_restrictions``: pods keep their met preferences and their spread, as hard requirements.
* ``pods_without_requests``: a pod that requests no memory still needs some.
"""
