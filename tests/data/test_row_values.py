"""Tests that a table keeps its privacy budget after spreadsheet edits, and that unrelated tables do not share it."""

from collections.abc import Callable
from itertools import count
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from p2pfl.budget import row_hashes
from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.budget.row_overlaps import load_overlaps, mark_separate
from p2pfl.data.sources import row_values
from p2pfl.data.sources.row_values import hash_row_sample
from p2pfl.errors import UsageError
from p2pfl.privacy.row_sketch import CellHasher

Change = Callable[[pd.DataFrame], pd.DataFrame]


def patients(seed: int, rows: int = 200) -> pd.DataFrame:
    random = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "nr": np.arange(1, rows + 1),
            "seen": pd.Timestamp("2024-01-01") + pd.to_timedelta(random.integers(0, 365, rows), "D"),
            "age": random.integers(20, 90, rows),
            "pressure": random.normal(125, 15, rows),
            "weight": random.normal(80, 12, rows).round(2),
            "ill": random.choice(["no", "yes"], rows),
        }
    )


def survey(seed: int, rows: int = 300) -> pd.DataFrame:
    """Return numbered rows whose answers are mostly identical."""
    answers = np.random.default_rng(seed).choice(["no", "yes", "unsure"], (rows, 3), p=[0.88, 0.08, 0.04])
    return pd.DataFrame(answers, columns=["a", "b", "c"]).rename_axis("nr").reset_index()


def ratings(seed: int, rows: int = 200) -> pd.DataFrame:
    """Return rows of twelve correlated answers from 1 to 5."""
    random = np.random.default_rng(seed)
    answers = np.rint(3 + random.normal(size=(rows, 1)) + random.normal(0, 0.7, (rows, 12))).clip(1, 5)
    return pd.DataFrame(answers).add_prefix("q").assign(nr=[f"P{row:03}" for row in range(rows)])


def meter(seed: int, rows: int = 200) -> pd.DataFrame:
    days = pd.date_range("2024-01-01", periods=rows)
    used = np.random.default_rng(seed).gamma(3, 3, rows).round(2)
    return pd.DataFrame({"day": days, "weekday": days.day_of_week, "month": days.month, "kwh": used})


def visits(seed: int, rows: int = 200) -> pd.DataFrame:
    values = np.random.default_rng(seed).normal(9, 2, rows).round(1)
    return pd.DataFrame({"patient": np.arange(rows) // 5, "visit": np.arange(rows) % 5, "value": values})


def renumbered(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.sample(frac=1, random_state=0).assign(nr=np.sort(frame["nr"].to_numpy()))


def renamed(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.set_axis([f"column{index}" for index in range(frame.shape[1])], axis=1)


def resaved(frame: pd.DataFrame) -> pd.DataFrame:
    changed = frame.assign(seen=frame["seen"].dt.strftime("%d.%m.%y"), ill=frame["ill"].str.upper(), ward=frame.index)
    return renamed(renumbered(changed).round(1).iloc[:, ::-1])


def inherited_limit(first: pd.DataFrame, second: pd.DataFrame, folder: Path) -> Limit | None:
    """Set a limit on the first table, and return the limit of the second."""
    first.to_csv(folder / "first.csv", index=False)
    second.to_csv(folder / "second.csv", index=False)
    set_limit(str(folder / "first.csv"), Limit(1.0))
    store_row_hashes(str(folder / "second.csv"))
    return Ledger().limit(str(folder / "second.csv"))


CHANGES: dict[str, Change] = {
    "renumbered": renumbered,
    "renamed": renamed,
    "rounded to integers": lambda frame: frame.round({"pressure": 0, "weight": 0}),
    "another unit": lambda frame: renumbered(frame.assign(weight=frame["weight"] * 2.2)),
    "a column dropped": lambda frame: renumbered(frame.drop(columns="pressure")),
    "all at once": lambda frame: resaved(frame.assign(age=frame["age"] + 1)),
    "a subset": lambda frame: resaved(frame[:40]),
    "a superset": lambda frame: resaved(pd.concat([frame[:130], patients(1, 600)], ignore_index=True)),
}


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.filterwarnings("ignore:obj.round has no effect")
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("order", [1, -1], ids=["limit on the original", "limit on the copy"])
def test_modified_table_shares_limit_and_cannot_be_separated(tmp_path: Path, change: str, order: int) -> None:
    first, second = [patients(0), CHANGES[change](patients(0))][::order]
    assert inherited_limit(first, second, tmp_path) == Limit(1.0)
    with pytest.raises(UsageError):
        mark_separate(str(tmp_path / "second.csv"), [str(tmp_path / "first.csv")])


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["csv", "xlsx", "parquet"])
def test_limit_is_shared_across_file_formats(tmp_path: Path, ending: str) -> None:
    first, second = tmp_path / "first.csv", tmp_path / f"second.{ending}"
    resaved(patients(0)).to_csv(first, index=False, sep=";", decimal=",")
    if ending != "csv":
        pytest.importorskip("openpyxl" if ending == "xlsx" else "pyarrow")
    getattr(patients(0), "to_excel" if ending == "xlsx" else f"to_{ending}")(second, index=False)
    set_limit(str(first), Limit(1.0))
    store_row_hashes(str(second))
    assert Ledger().limit(str(second)) == Limit(1.0)


def match_fraction(first: "pd.Series[object]", second: "pd.Series[object]") -> float:
    """Return the fraction of matching hashes at the precision level at which two columns are compared."""
    frame = pd.DataFrame({"one": first, "other": second})
    a, b = (column.levels for column in hash_row_sample(frame, len(frame), CellHasher(b"k" * 32)).columns)
    level = max(a.keys() & b.keys())
    assert len(set(a[level].tolist())) > len(frame) / 4
    return float(np.mean(a[level] == b[level]))


TIMES = pd.Series(pd.Timestamp("2023-06-01") + pd.to_timedelta(np.arange(100) * 5_003, "min"))


@pytest.mark.parametrize(
    "form",
    ["%m/%d/%Y", "%d/%m/%y", "%d.%m.%Y %H:%M", "%d-%b-%y", "%A, %B %d, %Y", "%m/%d/%Y %I:%M %p", "%Y%m%d", "%FT%TZ"],
)
def test_dates_match_in_every_format(form: str) -> None:
    assert match_fraction(TIMES.astype(str), TIMES.dt.strftime(form)) == 1


def test_excel_dates_times_and_rounded_numbers_match() -> None:
    assert match_fraction(TIMES.astype(str), (TIMES - pd.Timestamp("1899-12-30")) / pd.Timedelta(days=1)) == 1
    assert match_fraction(TIMES.dt.strftime("%H:%M:%S"), TIMES.dt.strftime("%I:%M %p")) == 1
    numbers = pd.Series(np.random.default_rng(0).normal(5_000, 900, 100))
    assert match_fraction(numbers, numbers.round(-1)) == match_fraction(numbers / 1e6, (numbers / 1e6).round(5)) == 1
    assert match_fraction(numbers, numbers.astype(np.float32)) == 1
    assert match_fraction(numbers, numbers + 7) == 0


@pytest.mark.slow
@pytest.mark.parametrize("table", [survey, ratings])
def test_renumbered_copy_of_low_cardinality_table_shares_limit(
    tmp_path: Path, table: Callable[[int], pd.DataFrame]
) -> None:
    assert inherited_limit(table(0), renamed(renumbered(table(0))), tmp_path) == Limit(1.0)


def test_table_with_repeated_rows_is_found_in_superset(tmp_path: Path) -> None:
    full = pd.DataFrame(np.random.default_rng(0).integers(0, 11, (1200, 3))).add_prefix("q")
    assert inherited_limit(full[:300], full, tmp_path) == Limit(1.0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("table", [patients, survey, ratings, meter, visits])
def test_unrelated_tables_with_same_columns_are_never_merged(
    tmp_path: Path, table: Callable[[int, int], pd.DataFrame]
) -> None:
    names = [str(tmp_path / f"{seed}.csv") for seed in range(8)]
    for seed, name in enumerate(names):
        table(seed, (40, 200, 200, 1000)[seed % 4]).to_csv(name, index=False)
        store_row_hashes(name)
    assert [Ledger().budget_names(name) for name in names] == [{name} for name in names]


@pytest.mark.slow
def test_large_table_overlap_is_estimated_from_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_values, "MAX_ROWS", 1500)
    seeds = count()  # the samples would otherwise follow from this machine's secret key
    monkeypatch.setattr(row_hashes, "_seed_from_sketch", lambda sketch: next(seeds))
    full = patients(0, 10_200)
    assert inherited_limit(full[:6000], resaved(full[4200:]), tmp_path) is None
    (overlap,) = load_overlaps()[str(tmp_path / "second.csv")].shared.values()
    assert overlap == pytest.approx(0.3, abs=0.08)


@pytest.mark.slow
@pytest.mark.parametrize(
    "cells",
    [[1e308, -1e308, 0.0], [5e-324, 0.0, 1e-320], ["inf", "1", "x"], [True, False, None], ["99/99/99", "0:0", None]],
)
def test_table_with_extreme_values_is_recognized(tmp_path: Path, cells: list[object]) -> None:
    frame = pd.DataFrame({"odd": cells * 10, "a": np.arange(30) ** 2, "b": np.arange(30) ** 3, "empty": None})
    assert inherited_limit(frame, renamed(frame), tmp_path) == Limit(1.0)


@pytest.mark.slow
def test_logo_in_text_folder_does_not_affect_matching(tmp_path: Path) -> None:
    for name, seed in (("notes", 1), ("copy", 1), ("other", 2)):
        (tmp_path / name / "ward").mkdir(parents=True)
        for number, words in enumerate(np.random.default_rng(seed).integers(0, 999, (20, 6))):
            (tmp_path / name / "ward" / f"{number}.txt").write_text(" ".join(f"w{word}" for word in words))
        if name != "copy":
            Image.new("L", (8, 8)).save(tmp_path / name / "ward" / "logo.png")
    set_limit(str(tmp_path / "notes"), Limit(1.0))
    for name in ("copy", "other"):
        store_row_hashes(str(tmp_path / name))
    assert [Ledger().limit(str(tmp_path / name)) for name in ("copy", "other")] == [Limit(1.0), None]
