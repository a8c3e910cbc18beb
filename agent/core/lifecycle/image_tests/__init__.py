"""Decides whether real nodes may start from a baked image. It must pass a test, and be faster than the base image.

A *baked image* is an AMI that Joinery builds from the EC2NodeClass's own AMI (the *base image*), with the node's
software already installed. A broken one would stop all launches, so the daemon first launches a *test node* from it,
which takes no pods and is then deleted. The test passes once that node is ready and has passed ``network_test``.
Nothing else counts, so an image that cannot be tested is not used. If no node of the class has been timed on the base
image yet, a test node from the base image comes first, for comparison.

If real nodes later fail to start from the image, or are slow, it is withdrawn at once and has to pass a test again. One
slow comparison does not reject an image: both images are timed again first.

Start with ``verdicts``, which updates the class's ``BakeRecord``. It learns from ``outcomes`` how a test has ended,
from ``start_failures`` whether an image is to blame for a failed node, and from ``start_times`` whether it is too slow.
"""
