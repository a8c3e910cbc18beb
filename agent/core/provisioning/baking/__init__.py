"""The steps of ``image_baking``, which makes AMIs from builder instances and tries them on test nodes.

* ``cycle``: what the decisions of one cycle share.
* ``progress``: how far each bake has got. ``next_step``: what is due. ``class_condition``: tells the user both.
* ``builder_launch`` and ``image_test_launch``: return the launches, unless ``blockers`` or ``vcpu_quotas`` forbid them.
* ``builder_offerings`` and ``image_test_offerings``: choose the instance types.
* ``cleanup``: removes what is no longer needed.
"""
