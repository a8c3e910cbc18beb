"""Delays launches for pods whose new nodes keep ending early, or turn out unable to run them.

Without a delay, one broken workload or NodePool could launch instances in an endless loop. Two things count as a
failure, and each failure in a row doubles the delay (the *back-off*):

* ``early_ends``: a new node ends early, whatever the cause.
* ``useless_nodes``: a new node has joined, but the pod that it was launched for still needs another one.

``recoveries`` removes back-offs after a success. ``workloads`` says which pods share a back-off, and
``affected_backoffs`` which back-offs a NodeClaim affects. ``delayed_pods`` tells provisioning which pods have to wait.
"""
