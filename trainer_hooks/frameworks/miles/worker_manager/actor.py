"""The train actor of a trainer cell, for the Miles versions whose worker manager imports it by name."""

from trainer_hooks.frameworks.miles import actor
from trainer_hooks.frameworks.miles.worker_manager.weights import Actor
from trainer_hooks.frameworks.rank.train_actor import cell_actor

MilesActor = cell_actor(actor.MilesRank, Actor)
