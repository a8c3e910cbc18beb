"""Implements `joinery try`: launch one test node, check that pods work on it, and terminate it again.

A mistake in a NodePool, an AMI or a security group normally shows only when a real pod needs a node. A trial, as this
test is called, finds it beforehand, and says at which step it fails. The command is in ``agent.cli.commands.try_node``.

Start with ``runner``, which creates the NodeClaim and waits for each step. The other modules:

* ``polling`` reads the state of the trial, and ``cleanup`` makes sure that the instance is terminated.
* ``instance_choice`` picks the instance, and ``peer_and_image_choice`` what the node is tested against.
* ``probe_pods`` has the manifests of the test pods.
* ``step_verdicts`` decides from the observed state which steps are done, and ``step_failures`` explains a failure.
* ``next_command`` suggests what to run after a successful trial.
"""
