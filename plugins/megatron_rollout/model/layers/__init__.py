"""Layers that replace or extend megatron-core's: attention, MLA, RoPE, RMSNorm, MoE and Gated DeltaNet."""
