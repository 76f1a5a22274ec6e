"""Layers that replace or extend megatron-core's: attention, MLA, RoPE, RMSNorm, MoE, Gated DeltaNet and Mamba-2."""
