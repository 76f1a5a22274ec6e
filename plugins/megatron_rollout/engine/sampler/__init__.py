"""Turns logits into tokens: penalties, filters and the draw itself."""
