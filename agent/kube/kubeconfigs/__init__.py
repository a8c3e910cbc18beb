"""Reads kubeconfig files as kubectl does, and turns them into connections.

Start with ``connection.load``. It uses ``parsing`` to merge the files and select a context, and ``exec_plugin`` to run
a credential plugin. ``context`` carries a --context option along with the path. ``server_and_ca`` writes the daemon's
own kubeconfig.
"""
