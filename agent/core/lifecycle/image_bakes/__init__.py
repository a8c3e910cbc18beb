"""Finds the facts about baked images, from which ``core/provisioning/image_baking.py`` plans its actions.

A node that boots a stock AMI (the *base image*) must first install containerd and the kubelet, which is slow. A *baked
image* is an AMI that Joinery builds with all that installed. A *bake* is one attempt to build one: a *builder* instance
boots the base image, installs everything and powers off, and EC2 makes an image of its disk. A *test node* then tries
the image (see ``image_tests``).

``bake_recipes`` says what an image should contain, ``bake_progress`` how far its bake has got, and ``image_expiry``
whether nodes may still use it. ``builder_capacity`` says what builders take away from nodes.
"""
