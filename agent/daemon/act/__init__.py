"""Executes plans. Every write to Kubernetes or AWS that a plan leads to is made in this package.

``agent.core`` only returns actions as values. Start reading at ``executor``, which runs each action in a worker thread
by calling its *handler*. A handler performs *effects* in an order that is safe if the daemon crashes between any two.
An effect is a function that makes one write; see ``effect_registry``.

The handlers and their effects are grouped by subject:

* ``launching``: creating a NodeClaim and launching its instance. ``launch_outcomes`` records EC2's response.
* ``registering`` and ``uncordoning``: opening a new node to the pods for which it was launched.
* ``node_writes``: conditions and labels, and the helpers that other modules share.
* ``disrupting``: tainting and cordoning nodes before they are removed.
* ``marking_for_removal``: the disrupted taint, and deleting the NodeClaim, which starts the drain.
* ``hand_overs_and_target_groups``: keeping traffic served during a drain.
* ``keeping_disks``: retaining EBS volumes that hold data.
* ``terminating``: evicting pods, terminating the instance, and removing the Node and the NodeClaim.
* ``image_baking``: building and deleting prepared AMIs.
* ``status_writes``: statuses, the daemon's stored state, and certificate requests.

``action_objects`` and ``action_order`` tell the executor what may run in parallel, and what comes first. It keeps its
bookkeeping in ``action_backoffs``, ``failing_actions`` and ``unseen_evictions``.
"""

from agent.daemon.act.action_objects import object_key_of
from agent.daemon.act.effect_registry import EFFECTS, EffectContext, Fenced
from agent.daemon.act.executor import ActionExecutor

__all__ = ["EFFECTS", "ActionExecutor", "EffectContext", "Fenced", "object_key_of"]
