"""`--true-on-policy`: one definition of the forward pass, which the server and every trainer run on their own weights.

The frameworks import this package with their own megatron-core, so it must not import `model.layers` or `model.build`.
"""
