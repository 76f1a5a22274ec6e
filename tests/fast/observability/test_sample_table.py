"""The audit's compact per-sample storage behaves like a dict and a list."""

from hypothesis import example, given
from hypothesis import strategies as st

from trainer_hooks.audit.sample_table import SampleLists, SampleTable, slot_of

IDS = st.integers(-9000, 9000) | st.integers() | st.text("01.-a", max_size=7)


@given(st.lists(IDS, unique=True))
@example([0, "0", ".0", "1.1", "1.01", "1.4097", 4095, 4096, -1])
def test_distinct_sample_ids_never_share_an_entry(samples):
    table, lists = SampleTable("I"), SampleLists()
    for number, sample in enumerate(samples, 1):
        assert table[slot_of(sample)] == 0
        table[slot_of(sample)] = number
    assert [table[slot_of(sample)] for sample in samples] == list(range(1, len(samples) + 1))
    assert table.count_nonzero() == len(samples)
    first, second = lists.put(samples), lists.put(samples[::-1])
    assert (lists.get(first), lists.get(second)) == (samples, samples[::-1])
