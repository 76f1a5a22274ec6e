"""Code that runs in each of slime's train actors."""
