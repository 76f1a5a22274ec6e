"""Flags of SGLang, up to release 1.0.1, that the server ignores with a warning. None of them makes its samples wrong.

In SGLang, those of `RESULT` change results, and those of `SURVIVAL` decide whether a server starts, has enough memory or
stays up. Their warnings say what differs. All others change only its speed or its logs.
"""

#: Prefixes of flag names, without the leading dashes. A flag that the server's parser defines takes precedence.
HARMLESS = (
    # Startup and process management
    "device", "download-dir", "enable-draft-weights-cpu-backup", "enable-p2p-check",
    "enable-weights-cpu-backup", "engine-info-bootstrap-port", "gc-", "model-loader-extra-config",
    "nccl-port", "numa-node", "skip-server-warmup", "sleep-on-idle", "soft-watchdog-timeout",
    "warmups", "weight-loader-",
    # These publish the weights' memory for peer-to-peer updates, which the launchers replace with a broadcast.
    "remote-instance-weight-loader-ib-device", "remote-instance-weight-loader-start-seed-",
    # CUDA graphs and compilation
    "context-bucket", "cuda-graph-", "debug-cuda-graph", "disable-cuda-graph", "disable-draft-cuda-graph",
    "enable-cudagraph-gc", "enable-profile-cuda-graph", "enable-torch-compile", "torch-compile-",
    # Kernel selection
    "attention-backend", "bf16-gemm-", "decode-attention-backend", "disable-flashinfer-", "dsa-", "dsv4-", "enable-fused-",
    "enable-lean-attention", "flashinfer-", "fp4-gemm-", "fp8-gemm-", "grammar-backend", "kt-", "linear-attn-", "mamba-",
    "mm-attention-backend", "no-enable-decoder-swa-bounded-replay", "nsa-", "prefill-attention-backend",
    "sampling-backend", "triton-attention-",
    # ReplaySSM, which writes recurrent states less often
    "enable-gdn-replayssm-spec", "enable-linear-replayssm", "linear-replayssm-",
    # Scheduling and speculative decoding
    "enable-dynamic-chunking", "enable-mixed-chunk",
    "enable-multi-layer-eagle", "enable-prefill-delayer", "enable-single-batch-overlap", "enable-two-batch-overlap",
    "load-balance-method", "max-prefill-tokens", "min-free-slots-delay",
    "num-continuous-decode-steps", "pp-async-batch-depth", "pp-max-micro-batch-size", "prefill-decode-interval",
    "prefill-delayer-", "prefill-max-requests", "retraction-policy", "schedule-", "scheduler-", "speculative-",
    "stream-interval", "tbo-",
    # KV cache and prefix cache
    "disable-chunked-prefix-cache", "disable-hybrid-swa-memory", "enable-hicache",
    "enable-hierarchical-cache", "enable-page-major-kv-layout", "hicache-", "max-mamba-cache-size",
    "page-size", "radix-", "swa-",
    # Communication, and the sharding of attention and MoE experts
    "attention-context-parallel-size", "attn-cp-size", "dcp-",
    "decode-context-parallel-size", "deepep-", "disable-aiter-", "disable-custom-all-reduce",
    "disable-shared-experts-fusion", "enable-aiter-", "enable-attn-tp-input-scattered",
    "enable-dp-attention-local-control-broadcast", "enable-dp-lm-head", "enable-eplb", "enable-layernorm-sp",
    "enable-mscclpp", "enable-nccl-nvls", "enable-prefill-cp", "enable-symm-mem", "enable-torch-symm-mem",
    "enforce-disable-flashinfer-", "enforce-shared-experts-fusion", "ep-dispatch-algorithm", "ep-num-redundant-experts",
    "eplb-", "moe-", "pre-warm-nccl",
    # Images, which need no flag here
    "enable-multimodal", "keep-mm-feature-on-device", "mm-enable-dp-encoder",
    # Tokenizer workers
    "detokenizer-worker-num", "disable-tokenizer-batch-decode", "dynamic-batch-tokenizer-",
    "enable-dynamic-batch-tokenizer", "enable-tokenizer-batch-encode", "tokenizer-backend", "tokenizer-metrics-",
    "tokenizer-mode", "tokenizer-worker-num",
    # LoRA serving: the server holds one adapter and needs no flag for it
    "enable-lora", "experts-shared-outer-loras", "lora-backend", "lora-target-modules", "lora-use-virtual-experts",
    "lora-eviction-policy", "max-device-loras", "max-host-loras", "max-loaded-loras", "max-lora",
    # Logs and metrics
    "bucket-", "crash-dump-folder", "decode-log-interval", "enable-metrics", "enable-mfu-metrics", "enable-nan-detection",
    "enable-request-time-stats-logging", "extra-metric-labels", "log-", "uvicorn-access-log-",
)  # fmt: skip
#: Ignored flags that the server's parser defines all the same.
PARSED = ("cuda-graph-backend-prefill", "disable-piecewise-cuda-graph", "enable-torch-symm-mem")
#: The launchers pass this flag, since they have warned about the user's flags and the rest are the framework's.
NO_WARNINGS = "--log-no-ignored-flags"

#: What differs from SGLang, by patterns of the start of a name.
RESULT = {
    "tokenizer-mode|tokenizer-backend": (
        "text is always tokenized by transformers' default tokenizer, so send token ids if that differs"
    ),
    "speculative-accept-threshold-": "speculative decoding never changes the distribution of samples",
    "mamba-ssm-dtype|mamba-cache-philox": "recurrent states are always kept in float32",
    "deepep-dispatcher-output-dtype|flashinfer-a2a-dispatch-type|flashinfer-mxfp4-moe-precision": (
        "this quantization of the experts' inputs is not applied"
    ),
    "kt-": "all experts come from the checkpoint and stay on the GPUs",
    "max-device-loras|max-host-loras|max-loaded-loras|max-loras-per-batch": "the server holds one adapter",
    "download-dir": "a model's name is looked up in the cache that HF_HOME sets",
}
SURVIVAL = {
    "device$": "the server uses GPUs if it sees any; an empty CUDA_VISIBLE_DEVICES selects the CPU",
    "soft-watchdog-timeout": "stacks are printed only when --watchdog-timeout ends the server",
    "crash-dump-folder": "a failing server prints its cause, and saves no requests",
    "enable-nan-detection": "a sample with NaN logits always fails, and the server exits if fixed prompts fail too",
    "nccl-port": "the ranks meet at --dist-init-addr, or on a free local port",
    "enable-p2p-check|disable-custom-all-reduce|enable-torch-symm-mem": "all-reduces use NCCL",
    # SGLang's own prefill graphs do not work with its memory saver. Ours do.
    "cuda-graph-backend-prefill|disable-piecewise-cuda-graph": "only --disable-prefill-cuda-graph drops those graphs",
    "cuda-graph-config|cuda-graph-bs|cuda-graph-max-bs|debug-cuda-graph|disable-draft-cuda-graph": (
        "graphs cover every batch up to --max-running-requests; lower that, or use --disable-cuda-graph"
    ),
    "attention-backend|decode-attention-backend|prefill-attention-backend": (
        "--rollout-attention-backend selects the kernels"
    ),
    "max-prefill-tokens|prefill-max-requests": "only --chunked-prefill-size bounds the activation memory of a step",
    "max-mamba-cache-size|mamba-full-memory-ratio": "each of --max-running-requests has a state, in at most half the cache",
    "swa-|disable-hybrid-swa-memory": "the server itself divides the cache between windowed and full layers",
    "enable-hicache|enable-hierarchical-cache|hicache-": "evicted prefixes are not kept in host memory",
    "attention-context-parallel-size|attn-cp-size|dcp-|decode-context-parallel-size|enable-prefill-cp": (
        "no sequence is split across ranks, so the cache may hold fewer tokens; attention DP splits the batch instead"
    ),
    "enable-dp-lm-head|moe-dense-tp-size|moe-dp-size|moe-data-parallel-size": (
        "experts are sharded across all ranks, and each attention DP group holds its own copy of all other weights"
    ),
}
DIFFERENCES = RESULT | SURVIVAL

#: Our names for common flags of vLLM.
OTHER_NAMES = {
    "max-model-len": "context-length",
    "gpu-memory-utilization": "mem-fraction-static",
    "max-num-seqs": "max-running-requests",
    "max-num-batched-tokens": "chunked-prefill-size",
    "no-enable-prefix-caching": "disable-radix-cache",
}
