"""Every parallel layout gives the gradient of one rank. Unlike the framework alone in the same layout, this is right.

With `-s`, each test prints its largest error.
"""

import functools
import zlib

import pytest
import torch
import torch.distributed as dist
from delta_job import delta_options, replace_by_delta
from framework_modules import framework_module
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, apply_factories
from one_step import ONE_STEP, StepActor, batch_of, make_job
from trial_runs import with_transformer_engine
from worlds import Harness, World, answers, call, without_failures

from tests.chaos.testbed.experts import replace_by_experts
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.inherited_faults import handle_inherited_faults

pytestmark = pytest.mark.transformer_engine

#: The relative error of any tensor's gradient. All runs compute in float32.
TOLERANCE = 1e-4
#: Each layout's ranks and options. TP would otherwise change the vocabulary's padding, which is in the softmax.
LAYOUTS = {
    "one rank": (1, "--micro-batch-size 1"),
    "packed": (1, "--use-dynamic-batch-size --max-tokens-per-gpu 512"),
    "tp": (2, "--tensor-model-parallel-size 2 --sequence-parallel --make-vocab-size-divisible-by 4"),
    "cp": (2, "--context-parallel-size 2"),
    "cp4": (4, "--context-parallel-size 4"),
    "pp": (2, "--pipeline-model-parallel-size 2"),
    "ep": (2, "--expert-model-parallel-size 2"),
}
LAYOUTS["tp, whole experts"] = 2, f"{LAYOUTS['tp'][1]} --expert-tensor-parallel-size 1"
LAYOUTS["tp and ep"] = 2, f"{LAYOUTS['tp, whole experts'][1]} {LAYOUTS['ep'][1]}"  # As in the example scripts.


def shards_of(model):
    """Return the tensors of this rank's checkpoint. Their keys and global positions do not depend on the layout."""
    state = {number: chunk.sharded_state_dict() for number, chunk in enumerate(model)}
    apply_factories(state)
    return [value for value in nested_values(state) if isinstance(value, ShardedTensor)]


class LayoutActor(StepActor):
    """Returns its gradient as parts of the whole model's tensors."""

    def init(self, args, role, *arguments, **options):
        if FRAMEWORK == "miles":  # The job has no checkpoint whose names of tensors could be out of date.
            framework_module("backends.megatron_utils.checkpoint").assert_linear_attn_checkpoint_is_current = bool
        start = super().init(args, role, *arguments, **options)
        if role == "critic" or FRAMEWORK == "miles":  # These load nothing, and initial values depend on the layout.
            self._set_seeded_weights()
        if role == "actor" and "actor" in self.weights_backuper.backup_tags:
            self.weights_backuper.backup("actor")
        self.optimizer.step = functools.partial(self._record_shards, self.optimizer.step)
        return start

    @torch.no_grad()
    def _set_seeded_weights(self):
        for shard in shards_of(self.model):
            rng = torch.Generator().manual_seed(zlib.crc32(shard.key.encode()))
            whole = 0.1 * torch.randn(shard.global_shape, generator=rng) + ("norm" in shard.key)
            shard.data.copy_(whole[shard.global_slice()])

    @torch.no_grad()
    def _record_shards(self, step):
        for chunk in self.model:  # The distributed optimizer has reduced only this rank's part of each bucket.
            for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
                for bucket in group.buckets:
                    parts = list(bucket.grad_data.chunk(group.intra_distributed_optimizer_instance_size))
                    own = parts[group.intra_distributed_optimizer_instance_rank].clone()
                    dist.all_gather(parts, own, group=group.intra_distributed_optimizer_instance_group)
            for parameter in chunk.parameters():
                parameter.copy_(parameter.main_grad if parameter.requires_grad else 0 * parameter)
        shards = shards_of(self.model)
        self._shards = [(s.key, s.global_shape, s.global_slice(), s.data.detach().numpy().copy()) for s in shards]
        return step()

    def shards(self):
        return self._shards


@pytest.fixture(scope="module")
def gradient(tmp_path_factory):
    """Return a function that takes one step, and returns the gradient's shards of all ranks."""

    @functools.cache
    def job_of(family):
        job = make_job(tmp_path_factory.mktemp(family))
        if family == "qwen3_moe":
            replace_by_experts(job / "hf", 8)
        elif family != "qwen3":
            replace_by_delta(job / "hf", family)
        return job

    @functools.cache
    def gradient(family, role, layout):
        ranks, of_layout = LAYOUTS[layout]
        of_family = {"qwen3": "", "qwen3_moe": "--moe-grouped-gemm"}.get(family) or ""
        of_family += delta_options(FRAMEWORK, family) if family not in ("qwen3", "qwen3_moe") else ""
        more = f"{ONE_STEP} --micro-batch-size 4 {of_family} {of_layout}" + " --advantage-estimator ppo" * (
            role == "critic"
        )
        options = functools.partial(with_transformer_engine, gpus=ranks)
        with Harness(job_of(family), *more.split(), options=options, add=add_launcher_arguments) as host:
            host.args.offload_train = False
            handle_inherited_faults(host.args)
            host.worlds = [World(LayoutActor, host.args_of(role), ranks, host.log, role)]
            without_failures(answers(host.worlds))
            call(host.worlds, "train", 0, batch_of(host))
            return [shard for shards in call(host.worlds, "shards")[0] for shard in shards]

    return gradient


def largest_error(shards, right_shards):
    """Return the largest error of any rank's shard, relative to its tensor's gradient on one rank, and that tensor."""
    right = {}
    for key, shape, place, data in right_shards:
        right.setdefault(key, torch.zeros(shape))[place] = torch.from_numpy(data)
    assert {key for key, *_ in shards} == right.keys()
    floor = 1e-3 * torch.stack([tensor.norm() for tensor in right.values()]).norm()  # Some gradients are only rounding.
    assert floor > 0
    return max(
        (float((torch.from_numpy(data) - right[key][place]).norm() / max(right[key].norm(), floor)), key)
        for key, _, place, data in shards
    )


_ANY_MODEL, _EXPERTS = ["packed", "tp", "cp", "pp"], ["ep", "tp and ep", "tp, whole experts"]
#: Each kind of layer meets each layout once. A critic differs only in its head, and Qwen3.5's MoE has the mixers of the
#: dense model. Its shared expert is also Qwen3-Next's, whose mixers order their weights differently.
CASES = {
    ("qwen3", "actor"): _ANY_MODEL,
    ("qwen3", "critic"): _ANY_MODEL,
    ("qwen3_moe", "actor"): _ANY_MODEL + _EXPERTS,
    ("qwen3_5", "actor"): [*_ANY_MODEL, "cp4"],
    ("qwen3_5_moe", "actor"): ["tp", *_EXPERTS],
    ("qwen3_next", "actor"): ["packed", "cp", "pp", "tp and ep"],
}


def cases():
    for (family, role), layouts in CASES.items():
        for layout in layouts:
            is_quick = (family, role, layout) in (("qwen3", "critic", "tp"), ("qwen3_5", "actor", "cp"))
            yield pytest.param(family, role, layout, marks=[] if is_quick else [pytest.mark.slow])


@pytest.mark.parametrize(("family", "role", "layout"), cases())
def test_a_layout_gives_the_gradient_of_one_rank(gradient, family, role, layout):
    error, key = largest_error(gradient(family, role, layout), gradient(family, role, "one rank"))
    print(f"\nlayout error: {family} {role} {layout}: {error:.1e} in {key}")
    assert error <= TOLERANCE
