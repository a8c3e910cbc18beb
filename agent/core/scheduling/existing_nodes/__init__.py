"""The nodes that can take pods without a new launch.

``node`` defines ``ExistingNode``, ``from_cluster`` builds them, and ``possible_labels`` predicts future labels.
"""
