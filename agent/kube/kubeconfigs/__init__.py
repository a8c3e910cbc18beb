"""Reads kubeconfig files as kubectl does, and turns them into connections."""
