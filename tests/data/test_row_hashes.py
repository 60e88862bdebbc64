"""Tests that a privacy budget follows the rows of a dataset, regardless of file name and format."""

import shutil
import tarfile
import textwrap
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image

from p2pfl.budget.ledger import Ledger, Limit, counted_as, limits, name_of, set_limit
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.budget.row_overlaps import load_overlaps
from p2pfl.data.examples import Examples
from p2pfl.data.sources.load import load_data
from p2pfl.desk.shared.budgets import set_privacy_budget
from p2pfl.privacy.release_chain import Release
from tests.support.messages import mentions
from tests.support.platforms import windows_lacks

PATIENTS = [(20 + row, ("Berlin", "Köln")[row % 2], 60.5 + row) for row in range(20)]
OTHER_ROWS = [(row / 7, "Rome", 1000 + row) for row in range(60)]


def to_csv_text(rows: list[tuple[float, str, float]]) -> str:
    return "age,city,weight\n" + "".join(f"{age},{city},{weight}\n" for age, city, weight in rows)


def record_release(data: str, steps: int = 10) -> None:
    """Record a release, as one round of `p2pfl start --data DATA --epsilon 4` would."""
    cost = {"noise": 1.0, "rate": 0.1, "steps": steps, "unit": "sample", "delta": 1e-5}
    Ledger().append(Release(data=data, peer="p", run="run", round=0, **cost))


def spent_steps(data: str) -> int:
    """Return the number of noisy training steps that are charged to a dataset."""
    return sum(entry.steps for entry in Ledger().releases_for(data))


@pytest.fixture
def spent_table(tmp_path: Path) -> Path:
    """A table with an epsilon limit of 3, on which 10 steps have been spent."""
    path = tmp_path / "patients.csv"
    path.write_text(to_csv_text(PATIENTS), encoding="utf-8")
    set_limit(str(path), Limit(3.0))
    store_row_hashes(str(path))
    record_release(str(path))
    return path


def file_writer(text: str, encoding: str = "utf-8") -> Callable[[Path], object]:
    return lambda path: path.write_bytes(text.encode(encoding))


def as_text(rows: list[tuple[float, str, float]], line: str, head: str) -> str:
    return head + "".join(line.format(age=age, city=city, weight=weight) for age, city, weight in rows)


VARIANTS = {
    "a copy": file_writer(to_csv_text(PATIENTS)),
    "in another order": file_writer(to_csv_text(PATIENTS[::-1])),
    "with rows appended": file_writer(to_csv_text(PATIENTS + OTHER_ROWS[:20])),
    "with more new rows than old": file_writer(to_csv_text(PATIENTS + OTHER_ROWS)),
    "most rows among many new ones": file_writer(to_csv_text(PATIENTS[:14] + OTHER_ROWS)),
    "a part of the rows": file_writer(to_csv_text(PATIENTS[3:10])),
    "every row three times": file_writer(to_csv_text(PATIENTS * 3)),
    "semicolons, decimal commas and cp1252": file_writer(
        as_text(PATIENTS, "{age};{city};{weight}\r\n", "age;city;weight\r\n").replace(".", ","), "cp1252"
    ),
    "tabs and UTF-16": file_writer(as_text(PATIENTS, "{age}\t{city}\t{weight}\n", "age\tcity\tweight\n"), "utf-16"),
    "a byte order mark and quotes": file_writer(
        as_text(PATIENTS, '"{age}", "{city}","{weight}"\n', "age, city,weight\n"), "utf-8-sig"
    ),
    "numbers in another spelling": file_writer(as_text(PATIENTS, "{age:.1f},{city},{weight:e}\n", "age,city,weight\n")),
    "columns in another order": file_writer(as_text(PATIENTS, "{weight},{age},{city}\n", "Weight,age,city\n")),
    "a column less": file_writer(as_text(PATIENTS, "{age},{weight}\n", "age,weight\n")),
    "a column more": file_writer(as_text(PATIENTS, "{age},{city},{weight},x\n", "age,city,weight,ward\n")),
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("how", VARIANTS)
def test_same_rows_in_another_file_inherit_spending_and_limit(spent_table: Path, how: str) -> None:
    other = spent_table.with_name("p_2026.csv")
    VARIANTS[how](other)
    store_row_hashes(str(other))
    assert spent_steps(str(other)) == 10
    assert Ledger().limit(str(other)) == Limit(3.0)
    assert mentions(Ledger().shared_budget_note(str(other)), other, "same rows", spent_table, "privacy budget")


@pytest.mark.parametrize("rows", [OTHER_ROWS, PATIENTS[:9] + OTHER_ROWS[:21]], ids=["others", "less than half"])
def test_different_rows_have_separate_budget(spent_table: Path, rows: list[tuple[float, str, float]]) -> None:
    other = spent_table.with_name("others.csv")
    other.write_text(to_csv_text(rows), encoding="utf-8")
    store_row_hashes(str(other))
    assert (spent_steps(str(other)), Ledger().limit(str(other)), Ledger().shared_budget_note(str(other))) == (
        0,
        None,
        "",
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["copy.txt", "copy.dat", "copy.xlsx"])
def test_budget_follows_rows_into_text_file_or_later_sheet(tmp_path: Path, name: str) -> None:
    original, copy = tmp_path / "patients.csv", tmp_path / name
    original.write_text(to_csv_text(PATIENTS), "utf-8")
    copy.write_text(to_csv_text(PATIENTS).replace(",", "\t"), "utf-8")
    if name == "copy.xlsx":
        pytest.importorskip("openpyxl")
        with pd.ExcelWriter(copy) as book:
            pd.DataFrame(OTHER_ROWS).to_excel(book, sheet_name="other", index=False)
            pd.read_csv(original).to_excel(book, sheet_name="patients", index=False)
    store_row_hashes(name_of(str(original)))
    record_release(name_of(str(original)))
    store_row_hashes(name_of(str(copy)))
    assert spent_steps(name_of(str(copy))) == 10


def test_spending_on_copy_is_charged_to_original(spent_table: Path) -> None:
    other = Path(shutil.copy(spent_table, spent_table.with_name("copy.csv")))
    store_row_hashes(str(other))
    record_release(str(other), steps=5)
    assert (spent_steps(str(spent_table)), spent_steps(str(other))) == (15, 15)


@pytest.mark.slow
def test_rolling_export_keeps_budget_while_original_rows_remain(spent_table: Path) -> None:
    """Each export contains less than half of the rows of the export from two years earlier."""
    rows, path = PATIENTS, spent_table
    for year in range(3):
        rows = rows[8:] + OTHER_ROWS[8 * year : 8 * year + 8]
        path.unlink()
        path = path.with_name(f"export-{year}.csv")
        path.write_text(to_csv_text(rows), encoding="utf-8")
        store_row_hashes(str(path))
        assert spent_steps(str(path)) == (10, 10, 0)[year]  # the third export has none of the original rows


def test_recreated_file_keeps_budget_of_its_path(spent_table: Path) -> None:
    spent_table.unlink()
    store_row_hashes(str(spent_table))
    spent_table.write_text(to_csv_text(OTHER_ROWS), encoding="utf-8")
    store_row_hashes(str(spent_table))
    assert spent_steps(str(spent_table)) == 10


@pytest.mark.slow
def test_union_of_two_files_inherits_larger_spending(spent_table: Path) -> None:
    second, both = spent_table.with_name("second.csv"), spent_table.with_name("both.csv")
    second.write_text(to_csv_text(OTHER_ROWS[:20]), encoding="utf-8")
    store_row_hashes(str(second))
    record_release(str(second), steps=30)
    both.write_text(to_csv_text(PATIENTS + OTHER_ROWS[:20]), encoding="utf-8")
    store_row_hashes(str(both))
    assert (spent_steps(str(both)), spent_steps(str(spent_table)), spent_steps(str(second))) == (30, 10, 30)


def test_path_only_ledger_entries_are_hashed_with_next_file(tmp_path: Path) -> None:
    old, new = tmp_path / "old.csv", tmp_path / "new.csv"
    for path in (old, new):
        path.write_text(to_csv_text(PATIENTS), encoding="utf-8")
    record_release(str(old))
    record_release("/gone/elsewhere.csv")
    assert load_overlaps() == {}
    store_row_hashes(str(new), spends=False)
    assert spent_steps(str(new)) == 10


def test_nothing_is_read_or_stored_without_budget(tmp_path: Path, home: Path) -> None:
    store_row_hashes(str(tmp_path / "patients.csv"), spends=False)
    assert not home.exists()


def write_images(folder: Path, names: dict[str, int], kind: str = "png") -> None:
    for name, shade in names.items():
        path = folder / f"{name}.{kind}"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 3), shade).save(path)


def test_images_are_recognized_across_folders_classes_and_formats(tmp_path: Path) -> None:
    scans, other, new = tmp_path / "scans", tmp_path / "other", tmp_path / "new"
    write_images(scans, {"ill/1": 10, "ill/2": 20, "well/3": 30, "well/4": 40})
    write_images(other, {"a/x": 40, "a/y": 30, "b/z": 99}, "bmp")
    write_images(new, {"a/x": 40, "b/y": 98, "b/z": 97})
    store_row_hashes(str(scans))
    record_release(str(scans))
    for folder in (other, new):
        store_row_hashes(str(folder))
    assert (spent_steps(str(other)), spent_steps(str(new))) == (10, 0)


def test_arrays_are_recognized_in_other_files_and_in_memory(tmp_path: Path) -> None:
    x, y = np.arange(40, dtype=np.float64).reshape(20, 2), np.arange(20) % 2
    first, second = tmp_path / "first.npz", tmp_path / "second.npz"
    np.savez(first, x=x, y=y)
    np.savez(second, x=x[5:].astype(np.float32), y=y[5:])
    store_row_hashes(str(first))
    record_release(str(first))
    store_row_hashes(str(second))
    in_memory = Examples(torch.arange(20, dtype=torch.float32).reshape(10, 2), torch.arange(10) % 2)
    store_row_hashes("data 0123", (in_memory,))
    assert (spent_steps(str(second)), spent_steps("data 0123")) == (10, 10)


@pytest.mark.slow
def test_data_loaded_in_python_shares_budget_of_its_file(spent_table: Path) -> None:
    """The inputs are scaled using all rows, so one extra row changes every input."""
    with spent_table.open("a", encoding="utf-8") as file:
        file.write("900,Rome,7\n")
    train = load_data(spent_table, target="city", part=(1, 2)).train
    store_row_hashes("data 0123", (train,))
    assert spent_steps("data 0123") == 10


@pytest.mark.slow
def test_builtin_dataset_is_recognized_in_file(tmp_path: Path) -> None:
    set_limit("mnist10k", Limit(2.0))
    data = load_data("mnist10k")
    path = tmp_path / "own.npz"
    np.savez(path, x=data.test.inputs[:50, 0].numpy(), y=data.test.targets[:50].numpy())
    store_row_hashes(name_of(str(path)))
    assert Ledger().limit(str(path)) == Limit(2.0)


@pytest.mark.slow
def test_arrays_keep_budget_with_rounded_inputs_and_new_targets(tmp_path: Path) -> None:
    x, more = np.random.default_rng(0).normal(size=(2, 60, 6))
    for name, inputs, classes in (("first", x, 2), ("rounded", x.round(2)[::-1], 3), ("others", more, 2)):
        np.savez(tmp_path / f"{name}.npz", x=inputs, y=np.arange(60) % classes)
    record_release(str(tmp_path / "first.npz"))
    assert (inherited_steps(tmp_path / "rounded.npz"), inherited_steps(tmp_path / "others.npz")) == (10, 0)


def test_folder_with_most_images_of_another_inherits_budget(tmp_path: Path) -> None:
    write_images(tmp_path / "scans", {f"a/{shade}": shade for shade in range(5)})
    write_images(tmp_path / "more", {f"a/{shade}": shade for shade in range(2, 20)})
    record_release(str(tmp_path / "scans"))
    assert inherited_steps(tmp_path / "more") == 10


def inherited_steps(path: Path | str) -> int:
    """Hash a dataset as a run does, and return the number of steps that are charged to it."""
    store_row_hashes(name_of(str(path)))
    return spent_steps(name_of(str(path)))


def random_table(seed: int, rows: int = 100) -> pd.DataFrame:
    return pd.DataFrame(np.random.default_rng(seed).normal(size=(rows, 5)), columns=list("abcde"))


def save_and_hash(frame: pd.DataFrame, path: Path) -> str:
    frame.to_csv(path, index=False)
    store_row_hashes(str(path))
    return str(path)


@pytest.mark.slow
def test_joined_files_inherit_largest_spending_and_lowest_limit(tmp_path: Path) -> None:
    parts = [random_table(seed) for seed in range(3)]
    a, b, c = (save_and_hash(part, tmp_path / f"{index}.csv") for index, part in enumerate(parts))
    set_limit(a, Limit(1.0))
    record_release(b, steps=30)
    record_release(c, steps=20)
    joined = save_and_hash(pd.concat(parts), tmp_path / "joined.csv")
    record_release(joined, steps=5)
    larger = save_and_hash(pd.concat([*parts, random_table(9, 700)]).round(2), tmp_path / "larger.csv")
    assert [spent_steps(name) for name in (a, b, c, joined, larger)] == [5, 35, 25, 35, 35]
    assert [Ledger().limit(name) for name in (b, joined, larger)] == [None, Limit(1.0), Limit(1.0)]


@pytest.mark.slow
def test_chain_of_modified_copies_keeps_original_budget(tmp_path: Path) -> None:
    frame = random_table(0)
    record_release(save_and_hash(frame, tmp_path / "first.csv"))
    for column in frame.columns:  # the last copy shares no cell with the original
        frame[column] = random_table(1)[column]
        assert spent_steps(save_and_hash(frame, tmp_path / f"{column}.csv")) == 10


@pytest.mark.slow
def test_copy_is_recognized_after_limited_file_changes(tmp_path: Path) -> None:
    first = save_and_hash(random_table(0), tmp_path / "first.csv")
    set_limit(first, Limit(1.0))
    random_table(1, 120).to_csv(first, index=False)
    copy = save_and_hash(random_table(1, 120), tmp_path / "copy.csv")
    assert Ledger().limit(copy) == Limit(1.0)


@pytest.mark.slow
def test_datasets_that_reused_one_file_name_stay_separate(tmp_path: Path) -> None:
    for seed in range(2):
        save_and_hash(random_table(seed), tmp_path / "export.csv")
    first, second = (save_and_hash(random_table(seed), tmp_path / f"{seed}.csv") for seed in range(2))
    record_release(first)
    assert spent_steps(second) == 0


@pytest.mark.slow
def test_copy_cannot_loosen_epsilon_delta_or_recipient_limits(spent_table: Path) -> None:
    copy = str(shutil.copy(spent_table, spent_table.with_name("copy.csv")))
    store_row_hashes(copy)
    set_limit(str(spent_table), Limit(3.0, recipients={"ann": 1.0}))
    set_limit(copy, Limit(50.0, 0.1, {"ann": 9.0, "bob": 9.0}))
    assert Ledger().limit(copy) == Limit(3.0, 1e-5, {"ann": 1.0, "bob": 0.0})
    assert Ledger().limiting_dataset(copy) == str(spent_table)
    assert f"p2pfl privacy limit {spent_table} --epsilon 60" in set_privacy_budget(copy, 60.0)
    set_privacy_budget(str(spent_table), 7.0)
    assert Ledger().limit(copy) == Limit(7.0, 1e-5, {"ann": 1.0, "bob": 0.0})
    assert limits()[str(spent_table)] == Limit(7.0, recipients={"ann": 1.0})


# Text datasets


def random_notes(seed: int) -> list[str]:
    words = ["the", "patient", "was", "very", "tired", "and", "had", "a", "cold", "but", "is", "better", "now"]
    sampled = np.random.default_rng(seed).choice(words, (30, 2, 8))
    return [" ".join(first) + ". " + " ".join(second) for first, second in sampled]


def as_folder(texts: list[str], path: Path) -> Path:
    for index, text in enumerate(texts):
        (path / f"class{index % 2}").mkdir(parents=True, exist_ok=True)
        (path / f"class{index % 2}" / f"{path.name}{index}.txt").write_text(text, encoding="utf-8")
    (path / "LICENSE.txt").write_text(" ".join(f"Clause number {index} applies." for index in range(200)))
    return path


def as_file(texts: list[str], path: Path) -> Path:
    path.with_suffix(".txt").write_text("\r\n".join(texts[::-1]), encoding="utf-16")
    return path.with_suffix(".txt")


def as_column(texts: list[str], path: Path) -> str:
    pd.DataFrame({path.name: texts, "stars": np.arange(len(texts)) % 2}).to_csv(f"{path}.csv", index=False)
    return f"{path}.csv:text={path.name}"


def as_wrapped(texts: list[str], path: Path) -> Path:
    return as_folder([textwrap.fill(text.upper(), 25) for text in texts], path)


Saver = Callable[[list[str], Path], Path | str]


@pytest.mark.slow
@pytest.mark.parametrize("first", [as_folder, as_file, as_column])
@pytest.mark.parametrize("second", [as_folder, as_file, as_column])
def test_texts_keep_budget_across_storage_formats(tmp_path: Path, first: Saver, second: Saver) -> None:
    record_release(name_of(str(first(random_notes(0), tmp_path / "first"))))
    assert inherited_steps(second(random_notes(0), tmp_path / "same")) == 10
    assert inherited_steps(second(random_notes(1), tmp_path / "others")) == 0


@pytest.mark.slow
def test_texts_keep_budget_despite_line_breaks_and_case(tmp_path: Path) -> None:
    record_release(name_of(as_column(random_notes(0), tmp_path / "first")))
    assert inherited_steps(as_wrapped(random_notes(0), tmp_path / "wrapped")) == 10


# Reader options, and files stored by earlier releases


@pytest.mark.parametrize("options", [":text=review", ":text=a b,vocabulary=C:/words.txt", ":size=28x28"])
def test_reader_options_are_stripped_from_dataset_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("scans", "site:id=3", "emnist"):
        Path(folder).mkdir()
    assert name_of(f"scans{options}") == str(tmp_path / "scans")
    assert name_of(f"site:id=3{options}") == name_of("site:id=3") == str(tmp_path / "site:id=3")
    assert name_of("emnist:split=letters") == "emnist:split=letters"


def test_legacy_relative_name_with_options_applies_in_any_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = as_folder(random_notes(0), tmp_path / "notes")
    record_release("notes:predict=words")
    monkeypatch.chdir(tmp_path)
    assert inherited_steps("notes") == 10
    monkeypatch.chdir(folder)
    assert inherited_steps(folder) == 10


@pytest.fixture
def legacy_home(home: Path) -> Path:
    """A home directory written by release 5a42f74, with copies of its two tables.

    Each table has 10 steps spent. `/gone/patients.csv` has an epsilon limit of 3, and `/gone/reviews.csv:text=review`
    has a limit of 2.
    """
    with tarfile.open(Path(__file__).with_name("rows_5a42f74.tar.gz")) as archive:
        archive.extractall(home, filter="data")
    return home


@windows_lacks("the absolute POSIX paths that the recorded ledger contains")
def test_legacy_names_with_options_are_charged_to_their_file(legacy_home: Path) -> None:
    for name in ("/gone/reviews.csv", "/gone/reviews.csv:text=other"):
        assert (spent_steps(name), Ledger().limit(name)) == (10, Limit(2.0))
        assert "/gone/reviews.csv:text=review" in Ledger().budget_names(name)  # logs are searched by these names
    assert counted_as(Path("/gone/reviews.csv")) == "/gone/reviews.csv"
    set_limit("/gone/reviews.csv", Limit(5.0))
    assert Ledger().limit("/gone/reviews.csv:text=review") == Limit(5.0)


@pytest.mark.slow
def test_legacy_hashes_recognize_table_of_deleted_file(legacy_home: Path) -> None:
    frame = pd.read_csv(legacy_home / "patients.csv", dtype=str)
    frame[::-1].assign(nr=range(1, 41)).to_csv(legacy_home / "renumbered.csv", index=False)
    assert inherited_steps(legacy_home / "renumbered.csv") == 10
    assert inherited_steps(legacy_home / "patients.csv") == 10
    assert load_overlaps()[str(legacy_home / "patients.csv")].shared["/gone/patients.csv"] == 1.0
    assert Ledger().limit(str(legacy_home / "patients.csv")) == Limit(3.0)


@pytest.mark.slow
def test_legacy_hashes_recognize_texts_of_deleted_file(legacy_home: Path) -> None:
    data = f"{legacy_home / 'reviews.csv'}:text=review"
    store_row_hashes(name_of(data))
    store_row_hashes(name_of(data), (load_data(data, target="stars").train,))
    assert (spent_steps(name_of(data)), Ledger().limit(name_of(data))) == (10, Limit(2.0))
