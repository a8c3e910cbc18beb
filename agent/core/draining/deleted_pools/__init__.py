"""Keeps the nodes of a deleted NodePool in service until their pods can be rescheduled.

The deletion may be a mistake, as when Argo CD or Flux prunes a renamed directory. And a deleted pool launches nothing,
so evicted pods might stay Pending. So such a node is drained only as its pods find capacity in another pool, or on a
node that Joinery did not launch. A node that waits is not cordoned; otherwise a rollout would hang, and a restarted pod
would stay Pending.

``waiting_pods`` says which pods wait, ``paused_drains`` when the whole drain does, and ``stuck_nodes`` tells the user.
``foreground_deletion`` lets the NodePool object go meanwhile.
"""
