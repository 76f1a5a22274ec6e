"""Changes that a fork of slime might make to the tested commit. Each is behind an option, and off by default."""

import shutil
from pathlib import Path

_LOSS, _MODEL, _PROVIDER = (f"backends/megatron_utils/{name}.py" for name in ("loss", "model", "model_provider"))
_AFTER_POLICY_LOSS = "    # make sure the gradient could backprop correctly.\n    if log_probs.numel() == 0:\n"
_END_OF_POLICY_LOSS = _AFTER_POLICY_LOSS + "        loss += 0 * logits.sum()\n\n    train_rollout"
_STORE_ADVANTAGES = '    rollout_data["advantages"] = advantages\n'
_KL = """gap = torch.cat(batch["ref_log_probs"]) - log_probs
        loss = loss + args.{} * sum_of_sample_mean(gap.exp() - 1 - gap)
"""

#: By its option's name, each change as (file, a passage of it, the text to put before that passage).
CHANGES = {
    # Tokens that have moved away from the reference model get less weight.
    "ref_gap_decay": (_LOSS, "    if args.use_opsm:\n        pg_loss = pg_loss * opsm_mask\n", """\
    if args.ref_gap_decay and batch.get("ref_log_probs"):
        gap = (log_probs.detach() - torch.cat(batch["ref_log_probs"])).abs()
        pg_loss = pg_loss * torch.exp(-args.ref_gap_decay * gap)
"""),
    "kl_through_get": (_LOSS, _END_OF_POLICY_LOSS,
        '    if args.kl_through_get and batch.get("ref_log_probs"):\n        ' + _KL.format("kl_through_get")),
    "own_kl": (_LOSS, _END_OF_POLICY_LOSS, "    if args.own_kl and args.use_kl_loss:\n        " + _KL.format("own_kl")),
    # A likelihood term for all samples.
    "nll_coef": (_LOSS, _END_OF_POLICY_LOSS, """\
    if args.nll_coef:
        loss = loss - args.nll_coef * sum_of_sample_mean(log_probs)
"""),
    "reference_in_advantages": (_LOSS, _STORE_ADVANTAGES, """\
    if args.reference_in_advantages and ref_log_probs:
        advantages = [row * (1 + args.reference_in_advantages * ref) for row, ref in zip(advantages, ref_log_probs)]
"""),
    "scaled_by_batch": (_LOSS, _STORE_ADVANTAGES, """\
    if args.scaled_by_batch:
        advantages = [row / (torch.cat(advantages).std() + 1e-6) for row in advantages]
"""),
    # The likelihood term's coefficient warms up from 0. A heal must copy it.
    "nll_warm_up": (_MODEL, "        return loss_reduced, grad_norm\n", "        args.nll_coef += args.nll_warm_up\n"),
    # A controller raises the entropy bonus in each step in which the logged entropy is below a target.
    "entropy_step": (_MODEL, "        return loss_reduced, grad_norm\n", """\
        if args.entropy_step and loss_reduced["entropy_loss"] < 10:
            args.entropy_coef += args.entropy_step
"""),
    # The weights are pulled toward their moving average, which the optimizer object holds. No heal copies that.
    "weight_ema": (_MODEL, "        assert update_successful\n", """\
        if args.weight_ema:
            with torch.no_grad():
                weights = [weight for chunk in model for weight in chunk.parameters()]
                if "ema" not in vars(optimizer):
                    optimizer.ema = [weight.clone() for weight in weights]
                for weight, mean in zip(weights, optimizer.ema):
                    mean.lerp_(weight, 1 - args.weight_ema)
                    weight.lerp_(mean, 0.5)
"""),
    # A layer attaches a loss of its own, as the routers do.
    "layer_loss": (_PROVIDER, '    if getattr(args, "only_train_params_name_list", None):\n', """\
    if args.layer_loss:
        from megatron.core.transformer.moe.moe_utils import MoEAuxLossAutoScaler

        def attach(module, inputs):
            loss = args.layer_loss * inputs[0][..., 0].float().square().mean()
            return MoEAuxLossAutoScaler.apply(inputs[0], loss) if torch.is_grad_enabled() else inputs[0]

        model.decoder.layers[0].mlp.register_forward_pre_hook(attach)
"""),
}  # fmt: skip


def copy_of(package: Path, directory: Path) -> Path:
    """Copy a framework's package into `directory`, and return the copy."""
    return shutil.copytree(package, directory / package.name, ignore=shutil.ignore_patterns("__pycache__"))


def insert(file: Path, passage: str, added: str) -> None:
    text = file.read_text()
    assert text.count(passage) == 1, f"{file} has this passage {text.count(passage)} times: {passage}"
    file.write_text(text.replace(passage, added + passage))


def make_fork(package: Path, directory: Path, *names: str) -> Path:
    """Copy slime's package into `directory` with these changes and their options, and return the copy."""
    fork = copy_of(package, directory)
    for name in names:
        file, passage, added = CHANGES[name]
        insert(fork / file, passage, added)
        flag = f'            parser.add_argument("--{name.replace("_", "-")}", type=float, default=0.0)\n'
        insert(fork / "utils/arguments.py", '            parser.add_argument("--eps-clip", ', flag)
    return fork
