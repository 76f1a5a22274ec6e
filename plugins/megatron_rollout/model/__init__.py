"""The model that training and generation share: configuration, layers, weights and checkpoints."""
