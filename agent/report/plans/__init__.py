"""Formats the results of ``core`` as text and JSON, for `joinery plan`, `explain`, `workloads` and `types`.

A *plan* is what Joinery would launch and disrupt for a *snapshot* of the cluster. Start with ``plan_text``.

* `joinery plan`: ``plan_text`` and ``plan_json`` show a plan, and ``plan_notes`` adds warnings. ``forecast_text`` shows
  what edited manifests would change, and ``image_baking`` the instances that build AMIs. ``snapshot_file`` saves and
  loads the input.
* `joinery explain`: ``explain``.
* `joinery workloads`: ``workloads_summary`` has the default screen and that of -v, and ``workloads_table`` has the wide
  table and the JSON. ``low_memory_requests`` adds a section.
* `joinery types`: ``instance_types``, and ``bundled_prices``, which `joinery plan` shares.
* ``cpu_credits`` computes what T instances pay for extra CPU, for `joinery cost` and `joinery replace`.
"""
