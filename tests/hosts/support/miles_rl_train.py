"""A training script for the package miles-rl, which ships none. It knows nothing about the plugin."""

import asyncio

from miles.ray.placement_group import create_placement_groups, create_rollout_manager, create_training_models
from miles.utils.arguments import parse_args


async def train(args):
    groups = create_placement_groups(args)
    manager, _ = create_rollout_manager(args, groups["rollout"])
    actor, critic = await create_training_models(args, groups, manager)
    await actor.update_weights()
    for rollout_id in range(args.start_rollout_id, args.num_rollout):
        data = await manager.generate.remote(rollout_id)
        roles = [actor, critic] if critic else [actor]
        await asyncio.gather(*(role.train(rollout_id, data) for role in roles))
        for role in roles if args.save_interval and (rollout_id + 1) % args.save_interval == 0 else ():
            await role.save_model(rollout_id, force_sync=True)
        await actor.update_weights()
    await manager.dispose.remote()


if __name__ == "__main__":
    asyncio.run(train(parse_args()))
