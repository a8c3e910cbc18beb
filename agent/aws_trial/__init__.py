"""The trial on AWS (`make aws-trial`), and the removal of what a cluster has left behind.

``control_plane_steps`` runs on the trial's control plane, and prints its ``step_results`` to the EC2 console. All other
modules run on the user's machine, in a clone. So the user needs no connection to the cluster.
"""
