"""The benchmarks. Run each from the repository's root with `python -m`, which lets it import the others."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks/results"
