"""The batch and schedule helpers of b584427 that have no successor. This code is frozen, and the product does not use it."""
