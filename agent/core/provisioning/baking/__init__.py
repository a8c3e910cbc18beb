"""Launches and removes the instances that ``image_baking`` needs: builders, and nodes that test the baked images.

* ``cycle``: what the decisions of one cycle share.
* ``builder_launch`` and ``image_test_launch``: plan the launches, unless ``blockers`` or ``vcpu_quotas`` forbid them.
* ``builder_offerings`` and ``image_test_offerings``: choose the instance types.
* ``cleanup``: removes what is no longer needed.
"""
