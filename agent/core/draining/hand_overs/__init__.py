"""Starts a pod's replacement before the pod stops, by *releasing* the pod from its ReplicaSet.

A drain does that for a Deployment's only pod (a *hand-over*), and ``disruption.separation`` for replicas that
share a node (a *separation*).

* ``released_pods``: what a release is, and the state of a released pod. Start here.
* ``release_actions``: the actions that release, reattach and delete such a pod.
* ``drain_hand_overs``: when a drain releases a pod, and when it evicts that pod.
* ``separation_waits``: how long a separation waits for the replacement.
* ``release_endings``: what becomes of a released pod that no drain evicts.
"""
