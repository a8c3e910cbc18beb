"""The pydantic models of the custom resources, and their conversion to the values of ``agent.model``.

The docstrings of the models and their fields are published in the CRDs and the manual. After changing a model, run
`make generate`.

Start with ``nodepool`` and ``nodepool_to_model``. The other kinds are ``ec2nodeclass`` (with the ``ec2nodeclass_*`` and
``kubelet_*`` modules), ``nodeclaim``, ``nodeoverlay``, ``capacitybuffer`` and ``provisioningrequest``. They share
``metadata``, ``requirements_and_taints`` and ``shared_conversions``.

``headroom_annotation`` and ``closed_hours_annotation`` parse two annotations of a NodePool. ``nodepool_lint`` and
``ineffective_fields`` find values that are valid but suspicious, and ``drift_hashes`` hashes a spec to detect drift.
"""
