"""Predicts kube-scheduler's decisions: which pod may run on which node.

Joinery has to know where pods can run before their nodes exist, so it repeats kube-scheduler's rules here.
``core.provisioning`` applies them to choose nodes, and disruption and draining use them to check that evicted pods can
run elsewhere.

Start with ``requirements``, the set algebra of node labels. Then read ``node_fit``, which checks one pod against one
node.

* A pod and a node: ``node_affinity``, ``taints``, ``full_node_avoidance``, ``volumes``, ``volume_limits`` and
  ``daemonsets``.
* Rules between pods: ``selectors`` gives each pod selector a number. ``hostname_constraints`` counts the matching pods
  per node, and ``topology`` per zone or other domain. ``selector_index`` finds the selectors that match a pod.
* A whole scheduling run: ``input_and_result`` defines its interface. ``preference_relaxation`` and ``equivalent_pods``
  prepare the pods, ``existing_nodes`` and ``node_list`` the nodes, and ``offerings`` what EC2 can launch.
* Changes to pods before a run, in memory only: ``default_spread``, ``daemonset_affinity``, ``met_preferences`` and
  ``well_known_pods``.
* Which pods need a node, and which may be evicted: ``pod_classification``, ``displaced_pods``, ``eviction_rules``,
  ``do_not_disrupt``, ``unrepeatable_work`` and ``gangs``.
"""
