"""Decides which machines may join the cluster, and which certificates their kubelets get."""
