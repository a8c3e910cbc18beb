"""Reads Kubernetes objects from a user's files, so that commands such as `joinery plan -f` work without a cluster.

Files differ from a cluster: they have workloads but no pods, they lack defaults, and they may contain mistakes. Start
with ``conversion``, which turns documents into model objects, errors and notes for the user.

* Before the conversion, ``kubectl_apply``, ``hpa_and_keda`` and ``duplicate_names`` adjust the documents.
* During it, ``document_reader`` decodes them with the table in ``kind_readers``, and ``pod_generation`` creates the
  pods of workloads. Both fill the ``object_store``. ``operator_workloads``, ``injected_sidecars``, ``dra_objects`` and
  ``assumed_storage`` add what a cluster would add, and ``latest_timestamp`` finds out how recent the files are.
* ``decoding_errors``, ``misspelt_fields`` and ``ignored_kinds`` tell the user what is wrong or was not read.
* ``owner_references`` and ``unreadable_workloads`` have what only `joinery workloads` needs in addition.
"""
