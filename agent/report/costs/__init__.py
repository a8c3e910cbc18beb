"""Computes and formats the output of `joinery cost` and `joinery prices`.

`joinery cost` shows what the cluster costs, and recommends *steps* that lower the bill. A step is an edit, such as
allowing spot instances, together with the *fixed workers* (nodes that Joinery did not launch) that can then be removed.

Start with ``advice``, which finds and prices the steps. The other modules fall into these groups:

* Showing the steps: ``cost_report`` has the figures that all formats share, ``advice_text`` the screen, and
  ``advice_json`` the JSON. They use ``suspected_data_savings``, ``fixed_worker_comparison`` and ``node_wait_advice``.
  ``bill_text`` and ``further_steps_text`` have parts of the screen, and ``shared_phrases`` what the scripts say too.
* Applying a step: ``step_script`` writes a shell script, with the help of ``pool_changes``, ``pools_file_edit``,
  ``closing_hours`` and ``deploying_tools``. ``workload_edits`` writes the script of the step `workloads`.
* Reserved Instances and Savings Plans: ``commitment_usage`` applies them as AWS does, ``effect_of_commitments`` turns a
  saving at list prices into one on the invoice, and ``nodepools_for_commitments`` writes NodePools that use them.
* The current and past cost: ``cost_text``. ``optimal_fleet_price`` and ``single_replica_cost`` compute how much of it
  is avoidable on the nodes that Joinery has launched.
"""
