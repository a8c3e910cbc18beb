"""The sandbox: a simulated cluster and AWS account, in which the real daemon runs without root, a network or a bill.

It serves `joinery sandbox`, `joinery demo` and many tests. The daemon never imports this package.

Start reading at ``sandbox``, which assembles the four simulated parts:

* ``aws``: EC2 and the other services. It is moto, with faults and missing rules added.
* ``apiserver``: the Kubernetes API server.
* ``controllers``: the scheduler and the controllers of workloads.
* ``machines``: the instances, which boot, join and act as kubelets.

``daemon_process`` runs the daemon against them, and ``credential_isolation`` keeps it away from real accounts.
``entry_point`` has the two commands. ``demo`` is the demo's script, which uses ``demo_workloads`` and
``example_manifests``.
"""
