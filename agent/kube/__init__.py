"""Joinery's client for the Kubernetes API. It raises only ``errors.KubeError``, never a library's exception.

Start with ``api``, whose ``KubeApi`` all other modules use.

* Requests: ``api`` sends them through ``transport``, to the URLs in ``api_paths``. ``kubeconfigs`` supplies the
  connection and the credentials.
* The daemon's view of the cluster: ``watch_cache`` has one ``watcher`` and one ``object_store`` for each kind.
  ``watch_silence`` detects a watch that delivers nothing.
* Reading once: CLI commands use ``list_objects`` instead of the cache. ``raw_objects`` reads any kind as plain dicts.
* The daemon's own objects: ``lease`` (leader election), ``state_configmap``, ``status_configmap``, ``events`` and
  ``service_account_token``.
* ``installation`` creates and removes the CRDs, RBAC roles and admission policies.

Most other modules wrap a single API, such as ``eviction``, ``csr`` and ``metrics_api``.
"""
