"""A `saving_runs.Script` whose command line goes through the launcher's rules, and then through a parser like slime's."""

import argparse
import sys
from pathlib import Path
from unittest import mock

import fake_framework
from saving_runs import DEFAULTS, Script

from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.checkpoints.load_options import given_load_options
from trainer_hooks.frameworks.checkpoints.roles import options_by_role, separate_critic
from trainer_hooks.frameworks.launcher.changes import record_options
from trainer_hooks.frameworks.launcher.command_line import split_at_script, typed_words
from trainer_hooks.frameworks.launcher.evaluation import separate_evaluation_outputs
from trainer_hooks.frameworks.launcher.origin import parse_with_origin
from trainer_hooks.frameworks.launcher.plan import Plan
from trainer_hooks.frameworks.launcher.run_dir import expand_command_line
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import tracked

_NUMBERS = "ckpt_step start_rollout_id num_rollout save_interval recovery_save_interval num_trainer_cells"
_SWITCHES = "finetune no_load_optim no_load_rng no_save_optim no_save_rng use_critic"
_TEXTS = """load save critic_load output_dir run_dir ref_load save_hf lr prompt_data wandb_key rm_url dump_details
    update_weight_disk_dir"""


def _validate(args):
    """Replace the load options if --load has no checkpoint."""
    if tracked(args.load) is None:
        vars(args).update(load=args.ref_load, finetune=True, no_load_optim=True, start_rollout_id=0)
    vars(args).update(critic_load=args.critic_load or args.load, critic_save=f"{args.save}_critic")
    return args, None


def _parse():
    parser = argparse.ArgumentParser()
    for names, kind in ((_NUMBERS, {"type": int}), (_SWITCHES, {"action": "store_true"}), (_TEXTS, {})):
        for name in names.split():
            parser.add_argument(f"--{name.replace('_', '-')}", **kind)
    parser.add_argument("--from", dest="from_run")
    parser.set_defaults(**DEFAULTS, scratch_dir=None, lean_steps=False, true_on_policy=False)
    return fake_framework.validate_args(parser.parse_args())[0]


class Launched(Script):
    """The script has `--ref-load initial --load own --save own`, and `more`. Paths are relative to the working directory.

    Attributes:
        plan: That of the last launch, by the titles of its lines.
    """

    def __init__(self, more=""):
        super().__init__(".")
        self.words = f"--ref-load initial --load own --save own --num-rollout 6 --save-interval 2 {more}"

    def launch(self, command, rollouts=100):
        """Run `command`, in which `...` stands for the script's options. Return what each role has loaded."""
        typed, argv = split_at_script(command.replace("...", self.words).split())
        typed_words[:] = typed
        self.exports, prepare = [], resume.prepare_resume
        try:
            with mock.patch.object(sys, "argv", [*argv, *typed]):
                expand_command_line()
                plan = Plan("slime")
                with mock.patch.object(fake_framework, "validate_args", _validate):
                    self.args = args = parse_with_origin(_parse)
                separate_critic(args)
                record_options(args)
                Settings(args).position_directory = args.save
                Settings(args).load_options = given_load_options()

                def checked(args):
                    if args.num_rollout != 0:
                        return prepare(args, lambda start: plan.loads(args, start))
                    separate_evaluation_outputs(args)
                    return plan.loads(args, resume.Start(options_by_role(args)))

                with mock.patch.object(resume, "prepare_resume", checked):
                    self.run_in_cells(rollouts)
        finally:
            typed_words.clear()
        lines = (line.partition(":") for line in plan.describe(args).splitlines()[1:])
        self.plan = {title.strip(): text.strip() for title, _, text in lines}
        return [trainer.loaded for trainer in self.trainers.values()]

    def parse(self, more=""):
        return self.args

    def after_write(self, trainer, rollout, weights):
        if trainer.args.save_hf and trainer.role == "actor":
            folder = Path(trainer.args.save_hf.format(rollout_id=rollout))
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "model.safetensors").write_text(str(self.launches))

    def after_load(self, first, position_launch):
        self.first, self.position_launch = first, position_launch
        if self.args.num_rollout <= first:  # Cells export at once if the script trains nothing.
            self.after_write(self.trainers["actor"], first - 1, None)
