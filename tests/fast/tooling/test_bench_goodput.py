"""benchmarks/goodput/bench_goodput.py reports the worse mode, and counts a colocated cell's wait for its GPUs."""

from benchmarks.goodput import bench_goodput


class Event(dict):
    def __init__(self, kind, time, **fields):
        super().__init__(side="trainer", cell=1, **fields)
        self.kind, self.time = kind, time


def run(samples_per_s, **back_s):
    kills = [dict(side=side, back_s=seconds, rollout=3) for side, seconds in back_s.items()]
    return dict(samples_per_s=samples_per_s, kills=kills, rollout_s=[18, 22, 22, 18])


def test_each_top_level_figure_is_that_of_the_worse_mode():
    runs = {"separate": run(9, trainer=1, server=4), "separate_fault_free": run(10)}
    assert bench_goodput.summarize(runs)["back_s"] == {"trainer": None, "server": None}
    runs |= {"colocated": run(8, trainer=7, server=2), "colocated_fault_free": run(10)}
    summary = bench_goodput.summarize(runs)
    assert (summary["goodput"], summary["back_s"]) == (0.8, {"trainer": 7, "server": 4})
    assert summary["modes"]["colocated"]["goodput_within_run"] == 0.9


def test_a_mode_is_the_mean_of_its_seeds():
    runs = {"colocated/2": run(9, server=1), "colocated/3": run(8, server=4), "colocated_wait/2": run(1)}
    found = bench_goodput.summarize(runs | {"colocated_fault_free": run(10)})["modes"]["colocated"]
    assert (found["goodput"], found["back_s"]) == (0.85, {"server": 2.5})


def test_the_wait_for_the_end_of_generation_is_a_part_of_its_own():
    events = [Event("cell_restarted", 105), Event("heal", 120, start_seconds=12, seconds=0.5)]
    parts = bench_goodput.trainer_back({"at_s": 4, "number": 1}, events, 100, [(80, 94), (100, 114), (121, 135)])
    assert parts == {"detection": 1, "gpu_wait": 9, "start": 3, "heal": 0.5}
