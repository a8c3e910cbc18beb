"""The parts of kube-controller-manager and kube-scheduler that the sandbox needs.

The sandbox is the simulated cluster on which the demo and the tests run. Its API server only stores objects, so these
controllers turn workloads into pods and bind the pods to nodes.

Each controller is a pure function from a ``ClusterView`` to a series of ``ApiWrite`` values. Start reading with
``input_and_output``, which defines both. ``loop`` lists the controllers, keeps the view up to date and sends the
writes. The controllers are in these modules:

* ``workloads``: Deployments, ReplicaSets, StatefulSets and DaemonSets.
* ``scheduler``: the filters for resources, nodeSelector, required node affinity, taints and topology spread.
* ``pdb_status``: the status of PodDisruptionBudgets.
* ``garbage_collection``: pods of deleted nodes, dependents of deleted owners, and nodes that stop sending heartbeats.

Certificates are signed by the API server itself (``agent.sim.apiserver``).

Not implemented: Jobs, volumes, pod affinity, host ports, preemption and eviction by taint. A pod that needs a missing
scheduler filter stays Pending, and its PodScheduled condition gives the reason.
"""
