"""Run coverage-guided fuzzing on one decoder: python tests/fuzz/run.py TARGET [--runs N] [--seconds S]

Requires atheris, which the test suite does not need: pip install atheris (Linux only). Without a
target, the script lists the available targets. Crashing inputs are written to `crash-…` files in the working directory.
After fixing the bug, add the file to tests/fuzz/corpus/TARGET.
"""

import argparse
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", nargs="?")
    parser.add_argument("--runs", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=int, default=0, help="time limit in seconds, or 0 for no limit")
    parser.add_argument("--longest", type=int, default=4096, help="maximum input size in bytes")
    parser.add_argument(
        "--keep", type=Path, help="folder for saving interesting inputs, which are discarded by default"
    )
    args = parser.parse_args()

    import atheris

    sys.path.insert(0, str(HERE.parents[1]))
    with atheris.instrument_imports(include=["p2pfl", "tests.fuzz"]):
        from tests.fuzz.targets import TARGETS

        if args.target not in TARGETS:
            sys.exit(f"choose one of: {', '.join(TARGETS)}")
        target = TARGETS[args.target]
        seeds = target.seeds()
        for seed in seeds:
            target.feed(seed)  # triggers the target's lazy imports, so that they are instrumented too

    with tempfile.TemporaryDirectory() as seed_folder:
        for number, seed in enumerate(seeds):
            Path(seed_folder, f"seed-{number}").write_bytes(seed)
        settings = [
            f"-runs={args.runs}",
            f"-max_total_time={args.seconds}",
            f"-max_len={args.longest}",
            "-timeout=5",
            "-rss_limit_mb=3000",
            "-print_final_stats=1",
            "-keep_seed=1",  # keep seeds even if a decoder written in C reports no coverage for them
        ]
        corpus = HERE / "corpus" / target.name
        folders = [str(args.keep or seed_folder), *([seed_folder] if args.keep else []), str(corpus)]
        atheris.Setup([sys.argv[0], *settings, *folders], target.feed)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
