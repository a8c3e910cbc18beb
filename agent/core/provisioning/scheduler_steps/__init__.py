"""The steps that ``scheduler`` takes on a ``SchedulingRun``.

* Once: ``run_setup``, which uses ``selector_matching`` and ``known_targets``.
* In each round: ``packing``, ``packing_within_limits`` and ``node_planning``.
* For the result: ``price_bound``.
"""
