"""Generates the CRDs, the manual's reference pages and a few other files, for `make generate`.

Start with ``agent.manifests.__main__``, which lists every file with its generator. Each generator only returns content,
and ``write_or_check`` writes or compares it. ``crds`` turns the pydantic models into schemas, which ``reference_pages``
also uses. The other generators are independent of each other.
"""
