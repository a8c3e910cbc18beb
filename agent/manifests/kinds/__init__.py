"""The models of the custom resources that users write, and their conversion to model values."""
