"""The train actor of a trainer cell, for the Miles versions whose worker manager imports it by name."""

from trainer_hooks.hosts import miles_rank
from trainer_hooks.hosts.miles_weights import Actor
from trainer_hooks.hosts.rank import cell_actor

MilesActor = cell_actor(miles_rank.MilesRank, Actor)
