"""What the frameworks' Gated DeltaNet layers need of flash-linear-attention, in plain torch."""
