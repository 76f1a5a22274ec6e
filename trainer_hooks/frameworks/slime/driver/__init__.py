"""Code in slime's driver: it starts the trainer cells, and updates the weights of the supervised servers."""
