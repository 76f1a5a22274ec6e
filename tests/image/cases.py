"""The cases, in the order of how little is known about them on GPUs."""

from dataclasses import dataclass

from benchmarks.image.options import OFFLOADED_OPTIMIZER, SCORE_CENTERING

_ALL, _MILES = ("slime", "Miles"), ("Miles",)
_TP2 = "--tensor-model-parallel-size 2 --sequence-parallel"
_FP8 = "--fp8-format e4m3 --fp8-recipe blockwise"
_OURS = "--rollout-backend megatron --rollout-kv-cache-gb 0.5 --rollout-max-requests 16"
_CRITIC = "--advantage-estimator ppo --load="  # slime cannot load a critic from a Hugging Face folder.
_REFERENCE = "--use-kl-loss --kl-loss-coef 0"
_TWO_GPUS = "--rollout-num-gpus-per-engine 2"
#: The limit in tokens, not the fraction, decides SGLang's memory, so that other jobs fit beside it.
_SGLANG = """--sglang-max-total-tokens 8192 --sglang-mem-fraction-static 0.9 --sglang-cuda-graph-max-bs-decode 16
    --sglang-disable-prefill-cuda-graph"""
#: The draft model starts as a copy of the policy, so its loader would take every tensor of an update.
_DRAFT_MODEL = """--sglang-speculative-algorithm STANDALONE --sglang-speculative-draft-model-path {inputs}/draft
    --sglang-speculative-num-steps 3 --sglang-speculative-eagle-topk 1 --sglang-speculative-num-draft-tokens 4
    --custom-rollout-log-function-path draft_checks.log_checksums"""


@dataclass(frozen=True)
class Case:
    """A run in cells with a kill or a stop, whose samples the framework then trains alone.

    In options, `{run}` is the run's directory, and `{inputs}` that of the models.

    Attributes:
        options: For both runs.
        servers: The options of the run in cells that make it generate. Without them, it trains recorded samples.
        lean: Give the run in cells --lean-steps, and a recording in which every second group has equal rewards.
        low_memory: Give the run in cells --low-memory-logprobs.
        stopped: Give the run in cells only --run-dir, stop it after its first step, and launch it again.
        server_gpus: The GPUs of the servers, if they are not colocated.
        releases: The beginnings of the names of the releases that run this case.
        only_on_gpus: The part of the case that a rehearsal cannot run, if any.
        planted: Make heals omit the optimizer's moments. The case passes if the checks notice.
    """

    name: str
    options: str = ""
    servers: str = ""
    model: str = "dense"
    cells: int = 2
    cell_gpus: int = 1
    server_gpus: int = 0
    kills: tuple[str, ...] = ("before_vote:SIGKILL:trainer:1@1",)
    releases: tuple[str, ...] = ("slime",)
    planted: bool = False
    lean: bool = False
    low_memory: bool = False
    stopped: bool = False
    only_on_gpus: str = ""

    @property
    def roles(self):
        return ("actor", "critic") if "ppo" in self.options else ("actor",)

    @property
    def has_our_servers(self):
        return "--rollout-backend megatron" in self.servers

    @property
    def has_draft_model(self):
        return _DRAFT_MODEL in self.servers

    @property
    def has_fp8(self):
        return "--fp8-format" in self.options

    @property
    def watches_offloads(self):
        """Whether a hook measures the trainers' torch_memory_saver. A critic takes turns with the actor on the same GPUs.

        The hook would make --run-dir keep every pass.
        """
        return ("--colocate" in self.servers or "critic" in self.roles) and not self.stopped


CASES = (
    Case("stopped-sglang", _REFERENCE, f"{_SGLANG} --colocate", cells=1, releases=_ALL, stopped=True),
    Case("stopped-ours", _REFERENCE, f"{_OURS} --colocate", cells=1, stopped=True),
    Case("stopped-critic", _CRITIC, f"{_OURS} --colocate", cells=1, releases=_ALL, stopped=True),
    Case(
        "stopped-offloaded-optimizer",
        f"{_REFERENCE} {OFFLOADED_OPTIMIZER}",
        f"{_OURS} --colocate",
        cells=1,
        releases=_ALL,
        stopped=True,
    ),
    Case(
        "stopped-rematerialized",
        servers=f"{_OURS} --colocate --rematerialize-param-from-master-weight",
        cells=1,
        releases=_MILES,
        stopped=True,
    ),
    Case("stopped-separate", servers=_OURS, cells=1, server_gpus=1, releases=_MILES, stopped=True),
    Case(
        "stopped-low-memory-logprobs",
        cells=1,
        releases=_MILES,
        low_memory=True,
        stopped=True,
        only_on_gpus="Miles' kernel for fused logprobs",
    ),
    Case(
        "score-centering",
        f"{SCORE_CENTERING} --score-centering-top-k 16",  # The vocabulary has only 128 tokens.
        f"{_OURS} --colocate",
        releases=("slime v0.4",),
        low_memory=True,
    ),
    Case(
        "draft-model",
        servers=f"{_SGLANG} --colocate {_DRAFT_MODEL}",
        releases=("slime v0.4",),
        only_on_gpus="SGLang's speculative decoding",
    ),
    Case("recorded-lean-steps", _REFERENCE, lean=True),
    Case("recorded-low-memory-logprobs", low_memory=True),
    Case("recorded-fp8-parameters", f"{_FP8} --fp8-param-gather", releases=_ALL),
    Case("live-sglang", servers=f"{_SGLANG} --colocate"),
    Case(
        "live-restart",
        servers=f"{_OURS} --colocate --save {{run}}/saved --save-interval 1 --async-save --use-persistent-ckpt-worker",
        cells=1,
        kills=("before_vote:SIGKILL:trainer:0@2",),  # The save of rollout 1 has waited for that of rollout 0.
    ),
    Case(
        "recorded-critic",
        _CRITIC,
        kills=("before_vote:SIGKILL:critic:0@1", "after_step:SIGKILL:trainer:1@1"),
    ),
    Case("live-colocated-tp2", _TP2, f"{_OURS} {_TWO_GPUS} --colocate --check-weight-update-equal", cell_gpus=2),
    Case("live-separate-tp2", servers=f"{_OURS} {_TWO_GPUS}", server_gpus=2),
    Case(
        "live-true-on-policy-qwen3.5",
        # Each TP rank tunes its own kernels of fla. Less padding saves a rehearsal minutes in Triton's interpreter.
        f"{_TP2} --data-pad-size-multiplier 16",
        f"{_OURS} {_TWO_GPUS} --colocate --true-on-policy",
        model="qwen3_5",
        cell_gpus=2,
    ),
    Case("live-true-on-policy", servers=f"{_OURS} --colocate --true-on-policy"),
    Case("recorded-offloaded-optimizer", OFFLOADED_OPTIMIZER),
    Case("recorded-tp2", _TP2, cell_gpus=2),
    Case("recorded-cp2", "--context-parallel-size 2", cell_gpus=2),
    Case("recorded-planted-omission", planted=True),
    Case("live-colocated", servers=f"{_OURS} --colocate", releases=_ALL),
    Case("live-separate", servers=_OURS, server_gpus=2),
    Case(
        "live-moe-routing-replay",
        "--use-rollout-routing-replay",
        f"{_OURS} --colocate",
        model="moe",
        kills=("refit:SIGKILL:trainer:1@1",),
    ),
    Case("recorded-moe", model="moe"),
    Case("recorded-fp8", _FP8),
)
