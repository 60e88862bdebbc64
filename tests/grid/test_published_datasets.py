"""Tests for published datasets, whose descriptions reveal no rows and whose data must keep matching the schema."""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pytest
import torch
from PIL import Image

from p2pfl.errors import DataError, UsageError
from p2pfl.grid.catalog.cards import Catalog, sign_catalog, verify_catalog
from p2pfl.grid.catalog.comparison import schema_differences
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, normalize_tags, publish_dataset, update_dataset
from p2pfl.grid.catalog.published_datasets import (
    CatalogWatcher,
    PublishedDataset,
    dataset_cards,
    read_published_datasets,
    withdraw_dataset,
)
from p2pfl.grid.catalog.schema_inference import build_preprocessing, infer_schema
from p2pfl.trust.identity import Identity
from tests.support.messages import mentions, naming
from tests.support.platforms import has_mode

ALICE = Identity(b"\x01" * 32)
SECRETS = ("97.25", "Smallville", "Zoe")


@pytest.fixture
def patients(tmp_path: Path) -> Path:
    """A table of 60 rows, including one very old patient and one who lives in a village."""
    return write_patients(tmp_path / "patients.csv", 60)


def write_patients(path: Path, rows: int, seed: int = 0) -> Path:
    rng = np.random.default_rng(seed)
    lines = ["age,city,name,smokes,ill"]
    for row in range(rows):
        city = "Smallville" if row == 7 else ("Berlin", "Paris")[row % 2]
        age = 97.25 if row == 3 else rng.uniform(20, 80)
        lines.append(f"{age:.2f},{city},{'Zoe' if row == 5 else f'P{row}'},{row % 3 == 0},{('no', 'yes')[row % 2]}")
    path.write_text("\n".join(lines) + "\n")
    return path


def encoded_catalog(identity: Identity = ALICE) -> bytes:
    """Return the encoded catalog that is sent to other nodes."""
    catalog = Catalog(owner=identity.peer, network="home", version=1, entries=dataset_cards(identity.peer, "alice"))
    signed = sign_catalog(catalog, identity)
    assert verify_catalog(signed, "home") == catalog
    return signed.body


@pytest.mark.slow
def test_table_schema_contains_no_values_derived_from_rows(patients: Path) -> None:
    dataset = publish_dataset("ill-patients", make_dataset_source(str(patients), target="ill"))
    assert dataset.tags == ("ill", "patients")
    assert len(shown := [str(column) for column in dataset.schema.columns]) == 4
    assert all(
        map(mentions, shown, ("number", "not used for training", "not used for training", "yes or no"), strict=False)
    )
    assert not any(character.isdigit() for character in "".join(shown))
    assert dataset.schema.shape == (2,)
    assert not any(secret.encode() in encoded_catalog() for secret in (*SECRETS, "Berlin", "48"))
    assert b"smokes" in encoded_catalog()
    assert (dataset.policy_name, "recipes = []" in dataset.policy) == ("locked", True)


@pytest.mark.slow
def test_declared_columns_are_published_and_used_for_training(patients: Path) -> None:
    columns = {"age": (0.0, 120.0), "city": ("Paris", "Berlin")}
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill", columns=columns))
    data = dataset.load_data()
    assert dataset.schema.columns_without_range == ()
    assert dataset.schema.columns[1].values == ("Berlin", "Paris")
    assert tuple(data.input_shape) == (4,)
    assert data.train.inputs[:, 0].abs().max() < 2  # a declared range maps to [-2, 2], regardless of the rows
    assert not any(secret.encode() in encoded_catalog() for secret in SECRETS)
    # Another owner with different rows gets the same preprocessing.
    rows = write_patients(patients.with_name("others.csv"), 90, 1)
    other = publish_dataset("others", make_dataset_source(str(rows), target="ill", columns=columns))
    assert other.source.preparation == dataset.source.preparation
    assert schema_differences(dataset_cards(ALICE.peer)) == []


@pytest.mark.slow
def test_shared_preprocessing_overrides_local_scaling(patients: Path) -> None:
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill"))
    assert dataset.schema.columns_without_range == ("age",)
    common = build_preprocessing(dataset.schema, {"age": (50.0, 10.0)})
    data = dataset.load_data(msgspec.to_builtins(common))
    ages = torch.cat([data.train.inputs, data.test.inputs])[:, 0] * 10 + 50
    local_ages = dataset.load_data().train.inputs[:, 0]
    assert float(ages.max()) == pytest.approx(97.25)
    assert float(local_ages.mean()) == pytest.approx(0, abs=1e-5)
    with pytest.raises(DataError, match=naming("'age'", "range")):
        build_preprocessing(dataset.schema, {})


@pytest.mark.slow
def test_regression_target_is_scaled_by_declared_range(tmp_path: Path) -> None:
    file = tmp_path / "homes.csv"
    file.write_text("size,price\n" + "".join(f"{50 + row},{1000.5 * row}\n" for row in range(30)))
    dataset = publish_dataset("homes", make_dataset_source(str(file), target="price", columns={"price": (0, 40000)}))
    assert (dataset.schema.task, dataset.schema.outputs, dataset.schema.columns_without_range) == (
        "regression",
        1,
        ("size",),
    )
    assert dataset.load_data().train.targets.abs().max() <= 2
    assert tuple(dataset.load_mock().targets.shape) == (256, 1)


def write_images(folder: Path, counts: dict[str, int]) -> Path:
    rng = np.random.default_rng(sum(counts.values()))
    for label, count in counts.items():
        (folder / label).mkdir(parents=True)
        for number in range(count):
            pixels: npt.NDArray[np.uint8] = rng.integers(0, 256, (6, 5), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / label / f"{number}.png")
    return folder


@pytest.mark.slow
def test_image_folder_is_published(tmp_path: Path) -> None:
    folder = write_images(tmp_path / "scans", {"healthy": 14, "ill": 12})
    dataset = publish_dataset("scans", make_dataset_source(str(folder)), policy="train-dp", tags=["#XRay, lungs"])
    assert (str(dataset.schema), dataset.schema.labels) == ("gray images 6×5, 2 classes", ("healthy", "ill"))
    assert (dataset.tags, dataset.policy_name, dataset.ledger_name) == (("xray", "lungs"), "train-dp", str(folder))
    assert len(dataset.load_data().train) == dataset.samples


@pytest.mark.slow
def test_owner_can_declare_classes_without_samples(tmp_path: Path) -> None:
    folder = write_images(tmp_path / "pets", {"cat": 10, "dog": 11})
    dataset = publish_dataset("pets", make_dataset_source(str(folder), classes=("dog", "cat", "bird")))
    assert dataset.schema.labels == ("bird", "cat", "dog")
    data = dataset.load_data()
    assert torch.cat([data.train.targets, data.test.targets]).bincount().tolist() == [0, 10, 11]
    with pytest.raises(DataError, match="undeclared class 'cat'"):
        update_dataset("pets", classes=("dog", "bird"))


def test_rare_class_must_be_declared(tmp_path: Path) -> None:
    folder = write_images(tmp_path / "scans", {"healthy": 10, "plague": 1})
    with pytest.raises(DataError, match=r"class 'plague' has fewer than 10 samples.*--classes \"?healthy,plague"):
        publish_dataset("scans", make_dataset_source(str(folder)))
    assert read_published_datasets() == {}
    publish_dataset("scans", make_dataset_source(str(folder), classes=("healthy", "plague")))


@pytest.mark.exhaustive
def test_dataset_partitions_can_be_published() -> None:
    halves = [
        publish_dataset(f"half{part}", make_dataset_source("mnist10k", part=(part, 2), alpha=0.5)) for part in (1, 2)
    ]
    assert sum(half.samples for half in halves) == 8000
    assert [len(half.load_data().train) for half in halves] == [half.samples for half in halves]
    assert {half.ledger_name for half in halves} == {"mnist10k"}


def test_data_function_in_module_loads_from_another_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_catalog_data.py").write_text(
        "import numpy as np\n"
        "def load():\n"
        "    x = np.random.default_rng(0).normal(size=(50, 3))\n"
        "    return (x[:40], x[:40, 0]), (x[40:], x[40:, 0])\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))  # restores sys.path after the test
    dataset = publish_dataset("own", make_dataset_source("own_catalog_data:load"))
    monkeypatch.chdir("/")
    assert len(read_published_datasets()["own"].load_data().train) == 40
    assert (dataset.schema.task, dataset.change_warning()) == ("regression", "")


@pytest.mark.slow
def test_changed_file_is_reported(patients: Path) -> None:
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill"))
    patients.touch()
    assert dataset.change_warning() == ""
    write_patients(patients, 75)
    assert mentions(dataset.change_warning(), "changed", "p2pfl dataset update patients")
    assert len(dataset.load_data().train) > dataset.samples  # added rows with the same columns still load
    updated = update_dataset("patients", tags=["new"])
    assert (updated.change_warning(), updated.tags) == ("", ("new",))
    assert updated.samples == len(updated.load_data().train)
    patients.write_text(patients.read_text(encoding="utf-8").replace("smokes", "drinks"), encoding="utf-8")
    with pytest.raises(DataError, match="smokes"):
        updated.load_data()
    patients.unlink()
    assert "Restore the file" in updated.change_warning()


def test_changed_image_size_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "x.npz"
    labels = np.arange(40) % 2
    np.savez(file, x=np.zeros((40, 5, 5), np.uint8), y=labels)
    dataset = publish_dataset("x", make_dataset_source(str(file)))
    np.savez(file, x=np.zeros((40, 6, 6), np.uint8), y=labels)
    with pytest.raises(DataError, match="p2pfl dataset update x"):
        dataset.load_data()


def save_npz(path: Path, inputs: npt.NDArray[Any], classes: int = 10) -> str:
    np.savez(path, x=inputs, y=np.arange(len(inputs)) % classes)
    return str(path)


@pytest.mark.exhaustive
def test_mock_is_stored_and_card_includes_some_rows(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    mock = save_npz(tmp_path / "mock.npz", rng.integers(0, 256, (50, 28, 28), dtype=np.uint8))
    dataset = publish_dataset("digits", make_dataset_source("mnist10k", part=(1, 2)), mock=mock)
    Path(mock).unlink()
    assert (len(dataset.load_mock()), dataset.mocked) == (50, True)
    (entry,) = dataset_cards(ALICE.peer)
    assert entry.mock is not None
    assert entry.mock.rows == 31  # 31 rows of 784 bytes fit into 24 KiB
    assert update_dataset("digits", policy="statistics").load_mock().fingerprint() == dataset.load_mock().fingerprint()
    assert len(update_dataset("digits", mock="auto").load_mock()) == 256
    assert not (dataset.folder / "mock.safetensors").exists()


@pytest.mark.exhaustive
def test_mock_containing_private_rows_is_rejected(tmp_path: Path) -> None:
    source = make_dataset_source("mnist10k", part=(1, 50))
    # Rows of the full dataset count as private, regardless of the published partition.
    private = source.load(all_partitions=True).test.inputs.squeeze(1).numpy()[:40]
    for rows in (private, private / 255, (private / 255 - 0.13) / 0.31):
        with pytest.raises(DataError, match=naming("40 of the 40", "mock.npz")):
            publish_dataset("digits", source, mock=save_npz(tmp_path / "mock.npz", rows))
    assert read_published_datasets() == {}
    with pytest.raises(DataError, match=naming("mock.npz", "same format")):
        publish_dataset("digits", source, mock=save_npz(tmp_path / "mock.npz", np.zeros((40, 5, 5), np.uint8)))


@pytest.mark.slow
def test_withdrawal_deletes_catalog_entry_but_not_data(patients: Path, home: Path) -> None:
    publish_dataset("patients", make_dataset_source(str(patients), target="ill"))
    withdraw_dataset("patients")
    assert read_published_datasets() == {}
    assert [path.name for path in (home / "catalog").iterdir()] == [".lock"]
    assert patients.exists()
    with pytest.raises(UsageError, match="no dataset named 'patients'"):
        withdraw_dataset("patients")


@pytest.mark.slow
def test_catalog_files_are_readable_only_by_owner(patients: Path, home: Path) -> None:
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill"))
    assert has_mode(dataset.folder, 0o700)
    assert {has_mode(path, 0o600) for path in dataset.folder.iterdir()} == {True}


@pytest.mark.slow
def test_watcher_detects_publication_policy_edit_and_withdrawal(patients: Path) -> None:
    watcher = CatalogWatcher()
    assert watcher.has_changed()
    assert not watcher.has_changed()
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill"))
    assert watcher.has_changed()
    dataset.policy_path.write_text("recipes = ['train']\n")
    assert (watcher.has_changed(), watcher.has_changed(), dataset.policy_name) == (True, False, "custom")
    withdraw_dataset("patients")
    assert watcher.has_changed()


@pytest.mark.slow
def test_missing_policy_file_locks_dataset(patients: Path) -> None:
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill"), policy="train-dp")
    dataset.policy_path.unlink()
    assert dataset.policy_name == "locked"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "facts"),
    [
        ({"name": "Patients"}, ("lowercase letters",)),
        ({"name": "../x"}, ("lowercase letters",)),
        ({"target": None}, ("column", "predict")),
        ({"target": "il"}, ("no column 'il'", "'ill'")),
        ({"columns": {"agee": (0, 1)}}, ("'agee'", "'age'")),
        ({"columns": {"city": (0, 1)}}, ("text", "numeric range")),
        ({"columns": {"city": ("bonn", "lyon")}}, ("0%", "'city'", "bonn, lyon")),
        ({"columns": {"age": (0, 1)}}, ("0%", "'age'", "0 to 1")),
        ({"classes": ("no", "maybe")}, ("class", "'yes'")),
        ({"policy": "lockd"}, ("'locked'",)),
        ({"tags": ["x" * 33]}, ("tags",)),
        ({"description": "x" * 1001}, ("field description",)),
    ],
)
def test_invalid_dataset_is_rejected_with_hint(
    patients: Path, overrides: dict[str, Any], facts: tuple[str, ...]
) -> None:
    arguments = {"name": "patients", "target": "ill", **overrides}
    source = make_dataset_source(
        str(patients), **{key: arguments[key] for key in ("target", "columns", "classes") if key in arguments}
    )
    options = {key: arguments[key] for key in ("policy", "tags", "description") if key in arguments}
    with pytest.raises(UsageError, match=naming(*facts)):
        publish_dataset(arguments["name"], source, **options)
    assert read_published_datasets() == {}


def test_default_tags_are_valid_words_of_name() -> None:
    assert normalize_tags(None, "scans-2024") == ("scans", "2024")
    assert normalize_tags(None, "patientsurveyofthecardiologyin2024-final") == ("final",)
    assert len(normalize_tags(None, ".".join(f"q{number}" for number in range(20)))) == 16


@pytest.mark.slow
def test_duplicate_name_is_rejected(patients: Path) -> None:
    source = make_dataset_source(str(patients), target="ill")
    publish_dataset("patients", source)
    with pytest.raises(UsageError, match="already published"):
        publish_dataset("patients", source)


@pytest.mark.slow
@pytest.mark.parametrize(("samples", "rounded"), [(3, 0), (10, 10), (14, 10), (162, 200), (96_000, 100_000)])
def test_sample_count_is_rounded_to_one_significant_digit(samples: int, rounded: int, patients: Path) -> None:
    dataset = publish_dataset("patients", make_dataset_source(str(patients), target="ill"))
    import msgspec

    assert msgspec.structs.replace(dataset, samples=samples).to_card("a" * 52).samples == rounded
    assert isinstance(dataset, PublishedDataset)


@pytest.mark.slow
def test_data_function_in_file_loads_from_another_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    part = "np.eye(2).repeat(40, 0), np.arange(80) // 40"
    code = f"import numpy as np\ndef rows():\n    part = {part}\n    return part, part\n"
    (tmp_path / "data.py").write_text(code)
    monkeypatch.chdir(tmp_path)
    for name, data in (("near", "data.py:rows"), ("far", f"{tmp_path}/data.py:rows")):
        publish_dataset(name, make_dataset_source(data))
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    assert [len(dataset.source.load().train) for dataset in read_published_datasets().values()] == [80, 80]


@pytest.mark.slow
def test_outlier_image_does_not_determine_published_shape(tmp_path: Path) -> None:
    for kind in ("cat", "dog"):
        (tmp_path / "scans" / kind).mkdir(parents=True)
        for number in range(1, 11):
            Image.new("L", (6, 4), number).save(tmp_path / "scans" / kind / f"{number}.png")
    Image.new("RGB", (9, 7)).save(tmp_path / "scans" / "cat" / "0.png")
    dataset = publish_dataset("scans", make_dataset_source(str(tmp_path / "scans")))
    assert dataset.schema.shape == dataset.load_data().input_shape == (1, 4, 6)
    assert update_dataset("scans", image_shape=(3, 8, 8)).load_data().input_shape == (3, 8, 8)
    assert update_dataset("scans").schema.shape == (3, 8, 8)


@pytest.mark.slow
def test_outlier_row_does_not_determine_published_task(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("age,ill\n" + "".join(f"{20 + row},{row % 2}\n" for row in range(40)) + "70,0.5\n")
    with pytest.raises(DataError, match="--task regression"):
        publish_dataset("rows", make_dataset_source(str(file), target="ill"))
    assert (
        publish_dataset("rows", make_dataset_source(str(file), target="ill", task="regression")).schema.task
        == "regression"
    )


@pytest.mark.slow
def test_labeled_images_are_published_at_named_size(tmp_path: Path) -> None:
    for index in range(24):
        Image.new("L", (20, 20), index).save(tmp_path / f"{index}.png")
    table = tmp_path / "labels.csv"
    table.write_text("\n".join(["file,age,label", *(f"{index}.png,30,{'ab'[index % 2]}" for index in range(24))]))
    source, schema, _ = infer_schema(make_dataset_source(str(tmp_path), target="label", image_size="8x6"))
    assert (schema.shape, schema.labels, source.load().input_shape) == ((1, 6, 8), ("a", "b"), (1, 6, 8))
    with pytest.raises(DataError, match="Publish the folder"):
        infer_schema(make_dataset_source(str(table), target="label"))
