"""Handles EC2's interruption notices immediately, without waiting for a cycle of the control loop.

A spot instance gets only two minutes' warning. So this package annotates the NodeClaim and taints the node right away.
The next cycle sees the annotations, launches a replacement and drains the node.

Notices come from an SQS queue, if one is configured, and from polling EC2. Their ``kind`` is one of:

* ``spot``, ``reservation``: EC2 is about to reclaim the instance.
* ``state``: the instance is stopping or terminating.
* ``impaired``: the instance fails a status check.
* ``scheduled``: maintenance is scheduled.
* ``rebalance``: a spot instance has a higher risk of interruption.

``receiving`` fetches the notices, and ``applying`` acts on them.
"""
