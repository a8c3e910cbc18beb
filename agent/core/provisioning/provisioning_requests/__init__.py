"""Turns ProvisioningRequests into pods to schedule, and reserves capacity for their real pods.

With a ProvisioningRequest, Kueue asks for capacity for all pods of a job before it creates them. A request of the class
best-effort-atomic-scale-up (``ATOMIC``) gets new nodes if necessary. One of the class check-capacity only gets free
capacity on nodes that are ready.

* ``active`` finds the requests that need capacity, and their pods. ``placeholders`` stand for those yet to come.
* ``merged_pod_sets`` finds the pods that belong to a request without naming it.
* ``bookings`` keeps other pods off the nodes that were launched for a request.
* ``ready_capacity`` places the requests that must not depend on new nodes.
"""
