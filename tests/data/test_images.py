"""Tests decoding image files, reading their labels from tables, and the limits on their size."""

import re
import struct
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from PIL import Image, ImageOps

import p2pfl
from p2pfl.cli.options.declared_columns import declared_preprocessing
from p2pfl.data.examples import Data, Examples
from p2pfl.data.images import loading
from p2pfl.data.images.decoding import Decoding, read_pixels, read_shape
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.sources.load import check_default_model, load_data
from p2pfl.data.validation import split_train_validation
from p2pfl.errors import DataError
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.learning.inference.predict import InputImageShape, read_images
from p2pfl.recipe.size_limits import parse_image_size
from p2pfl.telemetry import loop_progress
from tests.support.messages import mentions, naming


def save(path: Path, content: Any, **options: Any) -> Path:
    """Save an array, an image, or a gray level as a 4×4 image."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, int):
        content = np.full((4, 4), content, np.uint8)
    (Image.fromarray(content) if isinstance(content, np.ndarray) else content).save(path, **options)
    return path


def noise(*shape: int, seed: int = 0) -> Any:
    return np.random.default_rng(seed).integers(0, 256, shape, dtype=np.uint8)


def decode(file: Path) -> tuple[list[int], str]:
    remarks: list[str] = []
    return read_pixels(file, (1, *read_shape(file)[1:]), Decoding(), remarks.append).flatten().tolist(), " ".join(
        remarks
    )


def labels_by_shade(data: Data, part: Examples) -> dict[int, str]:
    return {int(x.max()): data.labels[y] for x, y in zip(part.inputs, part.targets, strict=True)}


def write_photos(folder: Path, height: int, width: int) -> Path:
    for index in range(6):
        save(folder / "ab"[index % 2] / f"{index}.jpg", noise(height, width, 3, seed=index))
    return folder


@pytest.mark.parametrize("extension", ["jpg", "png", "tif", "webp"])
def test_every_exif_orientation_is_applied_as_pillow_does(tmp_path: Path, extension: str) -> None:
    for orientation in range(1, 9):
        exif = Image.Exif()
        exif[0x0112] = orientation
        file = save(tmp_path / f"{orientation}.{extension}", noise(2, 3, 3), exif=exif)
        with Image.open(file) as image:
            expected = np.moveaxis(np.asarray(ImageOps.exif_transpose(image)), 2, 0)
        assert np.array_equal(read_pixels(file, expected.shape, Decoding()), expected)
        assert extension == "tif" or read_shape(file) == expected.shape


@pytest.mark.parametrize(("tags", "shape"), [(2, (1, 3, 2)), (0, (1, 2, 3))])
def test_odd_exif_data_is_tolerated(tmp_path: Path, tags: int, shape: tuple[int, int, int]) -> None:
    entries = struct.pack("<HHHI4sHHI4s", 2, 0x112, 3, 1, b"\x06", 0x11A, 2, 3, b"72") + bytes(4)
    file = save(tmp_path / "1.jpg", noise(2, 3), exif=b"Exif\0\0" + (b"II*\0\x08\0\0\0" + entries if tags else b"junk"))
    assert read_shape(file) == read_pixels(file, shape, Decoding()).shape == shape


@pytest.mark.parametrize(
    ("pixels", "expected", "remark"),
    [
        ([(0, 255), (0, 0)], [0, 255], "white"),
        ([(255, 255), (255, 0)], [255, 0], "black"),
        ([(255, 255)] * 5 + [(100, 255), (255, 0)], [255] * 5 + [100, 0], "black"),
        ([(0, 255)] * 5 + [(255, 255), (0, 0)], [0] * 5 + [255, 255], "white"),
        ([(9, 255), (70, 255)], [9, 70], ""),
        ([(9, 0), (70, 0)], [9, 70], ""),
    ],
)
def test_transparent_areas_contrast_with_content(tmp_path: Path, pixels: Any, expected: list[int], remark: str) -> None:
    values, remarks = decode(save(tmp_path / "1.png", np.array([pixels], np.uint8)))
    assert (values, remarks.rpartition(" ")[2]) == (expected, remark)


@pytest.mark.slow
@pytest.mark.parametrize(("white", "dtype"), [(65535, "u2"), (4095, "u2"), (255, "i4"), (1, "f4")])
def test_deep_images_share_one_range_in_training_and_prediction(tmp_path: Path, white: int, dtype: str) -> None:
    for name, fraction in (("dark", 0.02), ("bright", 0.8)):
        (tmp_path / name).mkdir()
        for number in range(3):
            file = save(tmp_path / name / f"{number}.tif", np.full((2, 2), white * fraction).astype(dtype))
    data = load_data(tmp_path)
    assert data.train.followed_by(data.test).inputs.unique().tolist() == [5, 204]
    assert mentions(" ".join(data.notes), f"{white:,}")
    assert read_images([("", file)], msgspec.convert(data.preparation, InputImageShape), print)[0].max() == 204
    assert torch.equal(load_data(tmp_path, encoding=data.preparation).test.inputs, data.test.inputs)


@pytest.mark.slow
def test_published_images_keep_their_declared_range(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        for number in range(12):
            save(tmp_path / name / f"{number}.tif", np.full((2, 2), 819).astype("u2"))
    source = make_dataset_source(str(tmp_path), preparation={"white": 4095})
    assert publish_dataset("scans", source).load_data().train.inputs.unique().tolist() == [51]


def test_range_of_deep_images_is_not_inferred_with_declared_shape(tmp_path: Path) -> None:
    values, remarks = decode(save(tmp_path / "1.tif", np.array([[0, 2570]]).astype("u2")))
    assert values == [0, 10]
    assert mentions(remarks, "white = 4095")


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"private": True, "image_size": 2}])
@pytest.mark.parametrize(
    ("low", "high", "expected"),
    [(0, 819, [0, 51]), (-2000, -205, [0, 51]), (-1024, 4000, [0, 255])],
)
def test_advice_on_range_works_as_printed(tmp_path: Path, low: int, high: int, expected: Any, options: Any) -> None:
    for index in range(6):
        values = np.array([[low, high], [high, 65535 if index == 0 else high]], np.int32)
        file = save(tmp_path / "scans" / "ab"[index % 2] / f"{index}.tif", values)
    try:
        advice = " ".join(load_data(tmp_path / "scans", reading_version=4, **options).notes)
    except DataError as error:
        advice = str(error)
    assert mentions(advice, "negative" if low else "nearly black")
    (tmp_path / "range.toml").write_text("\n".join(set(re.findall(r"\w+ = -?\d+", advice))))
    data = load_data(tmp_path / "scans", preparation=tmp_path / "range.toml", **options)
    assert data.train.followed_by(data.test).inputs[:, :, 0].unique().tolist() == expected
    assert "nearly black" not in " ".join(data.notes)
    assert bool(data.measured) != bool(options)
    (pixels,) = read_images([("", file)], msgspec.convert(data.preparation, InputImageShape), print)
    assert pixels[0, 0].tolist() == expected


def test_range_complements_image_shape_flag() -> None:
    declared = declared_preprocessing(None, {"preparation": {"white": 4095}}, {}, (1, 2, 3))
    assert declared == {"kind": "image", "channels": 1, "height": 2, "width": 3, "white": 4095}


@pytest.mark.parametrize("settings", [{"black": -5}, {"black": 9, "white": 9}, {"white": -1}, {"white": float("nan")}])
def test_invalid_range_is_rejected(tmp_path: Path, settings: Any) -> None:
    with pytest.raises(DataError, match="greater than black"):
        load_data(write_photos(tmp_path, 2, 2), preparation=settings)


@pytest.mark.parametrize(("value", "cause"), [(-1000, "negative"), (np.nan, "NaN"), (3, "above 1")])
def test_values_without_usual_range_are_rejected(tmp_path: Path, value: float, cause: str) -> None:
    with pytest.raises(DataError, match=naming(cause)):
        decode(save(tmp_path / "1.tif", np.array([[value, 3]], np.float32)))


def test_further_pages_are_reported_except_for_phone_photos(tmp_path: Path) -> None:
    pages = {"save_all": True, "append_images": [Image.fromarray(noise(4, 4, 3, seed=1))]}
    assert "pages" in decode(save(tmp_path / "1.tif", noise(4, 4, 3), **pages))[1]
    assert decode(save(tmp_path / "1.mpo", noise(4, 4, 3), **pages))[1] == ""
    with pytest.raises(DataError, match="first is blank"):
        decode(save(tmp_path / "2.tif", 0, save_all=True, append_images=[Image.new("L", (4, 4), 9)]))


@pytest.mark.parametrize("options", [{"image_size": "6x4"}, {"preparation": loading.image_preprocessing((3, 4, 6))}])
def test_file_gives_same_pixels_in_training_evaluation_and_prediction(tmp_path: Path, options: Any) -> None:
    data = load_data(write_photos(tmp_path, 100, 120), **options)
    assert data.input_shape == (3, 4, 6)
    assert torch.equal(load_data(tmp_path, preparation=data.preparation).train.inputs, data.train.inputs)
    files = [(file.name, file) for file in tmp_path.rglob("*.jpg")]
    predicted = read_images(files, msgspec.convert(data.preparation, InputImageShape), print)
    assert {x.tobytes() for x in predicted} == {x.numpy().tobytes() for x in data.train.followed_by(data.test).inputs}


def test_private_run_with_size_has_fixed_channels(tmp_path: Path) -> None:
    for index in range(6):
        save(tmp_path / "ab"[index % 2] / f"{index}.png", index)
    data = load_data(tmp_path, image_size=8, private=True)
    assert (data.input_shape, data.measured) == ((3, 8, 8), frozenset())
    assert load_data(tmp_path, image_size=8).input_shape == (1, 8, 8)


@pytest.mark.parametrize("text", ["", "0", "3x64x64", "64.5", "100000"])
def test_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(DataError, match="--image-size"):
        parse_image_size(text)


def test_images_beyond_memory_are_read_on_demand(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    eager = load_data(write_photos(tmp_path, 8, 8))
    monkeypatch.setattr(loading, "MAX_IMAGE_BYTES", 100)
    lazy = load_data(tmp_path)
    assert isinstance(lazy.train, LazyExamples)
    for ours, expected in ((lazy.train, eager.train), (lazy.test, eager.test)):
        rows = torch.arange(len(expected))
        assert all(map(torch.equal, ours.batch(rows), expected.batch(rows), strict=False))


def test_large_default_model_stops_before_decoding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = str(write_photos(tmp_path, 480, 640))
    monkeypatch.delattr(loading, "read_pixels")
    with pytest.raises(DataError, match=naming("640×480", "472 MB", "image_size=64")):
        p2pfl.simulate(data=data)
    with pytest.raises(DataError, match="472 MB"):
        p2pfl.sweep({"data": data}, {"seed": [0, 1]}, out=tmp_path / ".sweep")
    for settings in ({"model": "mlp"}, {"image_size": "64"}):
        check_default_model({"data": data, **settings})


def test_auto_asks_to_reduce_only_huge_photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {"data": str(write_photos(tmp_path, 480, 640)), "model": "auto"}
    check_default_model(settings)
    monkeypatch.setattr(loading, "_MAX_PHOTO_PIXELS", 480 * 639)
    with pytest.raises(DataError, match=naming("640×480", "--image-size 160")):
        check_default_model(settings)
    check_default_model({**settings, "image_size": "160"})


@pytest.mark.parametrize("cell", ["{}.png", "{}", "images/{}.png", "C:\\scans\\{}.PNG"])
@pytest.mark.parametrize("source", [".", "labels.csv"])
def test_labels_come_from_table(tmp_path: Path, cell: str, source: str) -> None:
    for index in range(7):
        save(tmp_path / "images" / f"00{index}.png", index)
    rows = [
        f"{cell.format(f'00{index}')},{label}" for index, label in enumerate(["no", "yes", "Yes", "no", "no", "no", ""])
    ]
    (tmp_path / "labels.csv").write_text("\n".join(["file,label", *rows]))
    data = load_data(tmp_path / source, target="label")
    labels = labels_by_shade(data, data.train.followed_by(data.test))
    assert {shade: label.lower() for shade, label in labels.items()} == dict(
        enumerate(["no", "yes", "yes", "no", "no", "no"])
    )
    assert len(data.labels) == 2
    assert mentions(" ".join(data.notes), "1 image without a label")


@pytest.mark.slow
@pytest.mark.parametrize("has_test_labels", [True, False])
def test_test_folder_is_used_only_if_it_is_labeled(tmp_path: Path, has_test_labels: bool) -> None:
    for part, offset in (("train", 0), ("test", 100)):
        header, label = ("id,kind", ",a") if part == "train" or has_test_labels else ("id", "")
        (tmp_path / f"{part}.csv").write_text("\n".join([header, *(f"{index}{label}" for index in range(6))]))
        for index in range(6):
            save(tmp_path / part / f"{index}.png", offset + index)
    data = load_data(tmp_path)
    assert max(labels_by_shade(data, data.train)) < 100
    assert (min(labels_by_shade(data, data.test)) >= 100) == has_test_labels


@pytest.mark.parametrize("source", [".", "labels.csv"])
def test_missing_markers_in_inferred_target_are_not_classes(tmp_path: Path, source: str) -> None:
    labels = ["cat", "dog"] * 4 + ["NA", "#N/A", "?"]
    rows = [f"{save(tmp_path / f'{index}.png', index).name},{label}" for index, label in enumerate(labels)]
    (tmp_path / "labels.csv").write_text("\n".join(["file,label", *rows]))
    assert load_data(tmp_path / source).labels == ("cat", "dog")


@pytest.mark.slow
@pytest.mark.parametrize("folder", [".", "images"])
def test_error_of_label_table_is_reported(tmp_path: Path, folder: str) -> None:
    rows = [f"{save(tmp_path / folder / f'{index:03}.png', index).name},{'ab'[index % 2]}" for index in range(20)]
    (tmp_path / "labels.csv").write_text("\n".join(rows))
    with pytest.raises(DataError, match=naming("labels.csv", "header_row=0")):
        load_data(tmp_path)
    assert load_data(tmp_path, header_row=0).labels == ("a", "b")


@pytest.mark.slow
def test_missing_files_are_named_or_dropped(tmp_path: Path) -> None:
    for index in range(6):
        save(tmp_path / f"{index}.png", index)
    (tmp_path / "labels.csv").write_text("\n".join(["file,age", *(f"{index}.png,{index}.5" for index in range(7))]))
    with pytest.raises(DataError, match=naming("labels.csv", "6.png", 'missing="drop"')):
        load_data(tmp_path)
    data = load_data(tmp_path, missing="drop", task="regression")
    assert (data.train.targets[:, 0] - data.train.inputs[:, 0, 0, 0]).unique().tolist() == [0.5]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"group": "patient_id"}, {}])
def test_patient_stays_on_one_side(tmp_path: Path, options: Any) -> None:
    for index in range(60):
        save(tmp_path / f"{index}.png", index)
    rows = [f"{index}.png,P{index // 3:03},{'ab'[index % 2]}" for index in range(60)]
    (tmp_path / "labels.csv").write_text("\n".join(["file,patient_id,label", *rows]))
    data = load_data(tmp_path, target="label", **options)
    parts = (*split_train_validation(data.train, 0.3, 0), data.test)
    assert sum(len({shade // 3 for shade in labels_by_shade(data, part)}) for part in parts) == 20


def test_table_beside_images_remains_table(tmp_path: Path) -> None:
    for index in range(10):
        save(tmp_path / f"{index}.png", index)
    rows = [f"{index}.png,{index},{index * 7 % 10},{'ab'[index % 2]}" for index in range(10)]
    (tmp_path / "rows.csv").write_text("\n".join(["photo,dose,age,label", *rows]))
    assert load_data(tmp_path / "rows.csv", target="label", ignore=["photo"]).input_shape == (2,)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "cause"),
    [
        (("Train", "val_images"), "parts of a dataset"),
        (("test", "val"), "parts of a dataset"),
        (("pets_test", "pets_train"), "parts of a dataset"),
        (("imgs", "Masks"), "segmentation"),
        (("train_images", "train_masks"), "segmentation"),
        (("JPEGImages", "SegmentationClass"), "segmentation"),
        (("imagesTr", "labelsTr"), "segmentation"),
        (("images", "masks_png"), "segmentation"),
    ],
)
def test_folders_that_are_not_classes_are_rejected(tmp_path: Path, names: tuple[str, str], cause: str) -> None:
    for index in range(6):
        save(tmp_path / names[index % 2] / f"{index // 2}.png", index)
    with pytest.raises(DataError, match=naming(*names, cause)):
        load_data(tmp_path)


@pytest.mark.parametrize(
    "names",
    [
        ("mask", "no_mask"),
        ("test_tube", "train"),
        ("bus", "train"),
        ("mask_images", "normal_images"),
        ("invalid", "valid"),
    ],
)
def test_classes_may_resemble_other_folders(tmp_path: Path, names: tuple[str, str]) -> None:
    for index in range(6):
        save(tmp_path / names[index % 2] / f"{index // 2}.png", index)
    assert load_data(tmp_path).labels == names


@pytest.mark.parametrize(
    ("second", "stem", "has_note"),
    [("dog", "{}", False), ("dog", "img_{}", False), ("dog", "case_7{}", True), ("gtFine", "{}", True)],
)
def test_paired_file_names_are_noted(tmp_path: Path, second: str, stem: str, has_note: bool) -> None:
    for index in range(6):
        save(tmp_path / ("cat", second)[index % 2] / f"{stem.format(index // 2 + 1)}.png", index)
    assert ("same file names" in " ".join(load_data(tmp_path).notes)) == has_note


@pytest.mark.parametrize("names", [("training", "testing"), ("Train_set", "val_set")])
def test_split_folders_may_have_longer_names(tmp_path: Path, names: tuple[str, str]) -> None:
    for index in range(6):
        save(tmp_path / names[index // 4] / "ab"[index % 2] / f"{index}.png", index)
    data = load_data(tmp_path)
    assert labels_by_shade(data, data.test) == {4: "a", 5: "b"}


def test_slow_loop_shows_progress(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(loop_progress, "_LOG_INTERVAL_S", -1)
    assert list(loop_progress.track("ab", "reading")) == ["a", "b"]
    assert mentions(capsys.readouterr().err, "reading", "1/2")


def test_one_bright_file_does_not_darken_the_others(tmp_path: Path) -> None:
    for index in range(6):
        save(tmp_path / "ab"[index % 2] / f"{index}.tif", np.full((2, 2), 819 if index else 65535, np.int32))
    data = load_data(tmp_path)
    assert data.train.followed_by(data.test).inputs.unique().tolist() == [round(255 * 819 / 1023), 255]


@pytest.mark.parametrize(("version", "count"), [(4, 6), (5, 8)])
def test_images_in_the_subfolders_of_a_class_are_used(tmp_path: Path, version: int, count: int) -> None:
    for index, folder in enumerate([*"ababab", "a/march", "b/march/1", "a/masks"]):
        save(tmp_path / folder / f"{index}.png", np.full((2, 2), index, np.uint8))
    data = load_data(tmp_path, reading_version=version)
    images = data.train.followed_by(data.test)
    assert sorted(zip(images.inputs[:, 0, 0, 0].tolist(), images.targets.tolist(), strict=True)) == [
        (index, index % 2) for index in range(count)
    ]
