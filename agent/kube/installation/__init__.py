"""Installs and removes Joinery's CRDs, rights and admission policies."""
