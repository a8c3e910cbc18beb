"""Takes a deleted NodeClaim from its node's taint to the removal of its finalizer.

Start with ``phases``, which finds out how far the NodeClaim has come. The phases are Karpenter's:

1. ``node_drain`` taints and cordons the node, and evicts its pods by the rules of ``drain_steps``.
   ``capped_drains`` suspends a drain that is stuck at a capacity limit.
2. ``drained_nodes`` waits until volumes are detached and no rollback is needed, and terminates the instance.
3. ``cleanup`` deletes the Node, and then removes the NodeClaim's finalizer.

The phases report their progress with ``conditions``.
"""
