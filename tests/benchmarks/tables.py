"""Measures the time and memory that `load_data` needs for a clean and a messy table, and for ten times the rows.

python tests/benchmarks/tables.py [ROWS]
"""

import random
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path


def write_table(path: Path, rows: int, *, is_messy: bool) -> None:
    """Write ten columns. A messy table has error cells, bounds, currencies, missing classes and a footnote."""
    draw = random.Random(0)
    with path.open("w") as file:
        file.write("a,b,c,d,e,level,ratio,cost,ward,ill\n")
        for row in range(rows):
            cells = [f"{draw.gauss(100, 15):.2f}" for _ in range(8)] + [draw.choice("xyz"), draw.choice(["no", "yes"])]
            if is_messy:
                cells[7] = f"${cells[7]}"
                if row % 20 == 0:
                    cells[5], cells[6], cells[9] = "<5", "#DIV/0!", "NA"
            file.write(",".join(cells) + "\n")
        file.write("Source: the ward office\n" * is_messy)


def measure(path: str) -> None:
    """Print the seconds and the additional peak memory in MB (on Linux) that loading a table takes."""
    import pandas  # noqa: F401  # the import is not part of the measurement

    from p2pfl import load_data

    before, start = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, time.process_time()
    load_data(path, target="ill", missing="drop")
    print(time.process_time() - start, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024)


def main(rows: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        for kind in ("clean", "messy"):
            for count in (rows, 10 * rows):
                write_table(path, count, is_messy=kind == "messy")
                seconds, memory_mb = map(float, subprocess.check_output([sys.executable, __file__, path]).split())
                print(f"{kind} {count:>9,} rows {seconds:6.2f} s {memory_mb:6.0f} MB", flush=True)


if __name__ == "__main__":
    argument = sys.argv[1] if len(sys.argv) > 1 else "50000"
    if argument.isdecimal():
        main(int(argument))
    else:
        measure(argument)
