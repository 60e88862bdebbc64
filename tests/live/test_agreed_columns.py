"""Tests that modules with samples from `load_data` get the agreed encoding, and that suspect tables are refused."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset

import p2pfl
from p2pfl.data.schema.packed_scales import pack_scales, with_packed_scales
from p2pfl.data.sources.loaded_samples import find_loaded_samples
from p2pfl.data.tables.declarations.specification import NumericColumn
from p2pfl.errors import DataError, ModelError, UsageError
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.messages import naming

NEW_ROWS = pd.DataFrame({"age": [35, 45, 65, 75], "weight": [80, 80, 80, 80]})
NEW_CLASSES = ["no", "no", "yes", "yes"]
TRAINING = {"rounds": 3, "steps": 10, "lr": 1.0}


def patients(seed: int, ages: tuple[int, int] = (30, 80), rows: int = 200) -> pd.DataFrame:
    """Return patients who are ill if they are over 55."""
    rng = np.random.default_rng(seed)
    age = rng.uniform(*ages, rows).round(1)
    return pd.DataFrame(
        {"age": age, "weight": rng.normal(80, 15, rows).round(1), "ill": np.where(age > 55, "yes", "no")}
    )


def write(folder: Path, **tables: pd.DataFrame) -> dict[str, str]:
    for name, table in tables.items():
        table.to_csv(folder / f"{name}.csv", index=False)
    return {name: str(folder / f"{name}.csv") for name in tables}


@pytest.fixture
def unlike(tmp_path: Path) -> dict[str, p2pfl.Data]:
    """Two loaded tables with other ages and another order of the columns."""
    files = write(tmp_path, a=patients(0, (30, 62)), b=patients(1, (48, 80))[["weight", "ill", "age"]])
    return {name: p2pfl.load_data(file, target="ill") for name, file in files.items()}


def linear(inputs: int = 2, outputs: int = 2) -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(inputs, outputs)


FORMS = {
    "samples": lambda samples: samples,
    "subset": lambda samples: Subset(samples, range(10, len(samples))),
    "loader": lambda samples: DataLoader(Subset(samples, range(10, len(samples))), batch_size=32, shuffle=True),
}


@pytest.mark.parametrize("form", ["samples", *(pytest.param(name, marks=pytest.mark.slow) for name in [*FORMS][1:])])
def test_modules_train_on_the_agreed_columns(unlike, form: str, tmp_path: Path) -> None:
    network = p2pfl.LocalNetwork(out=tmp_path / "run", **TRAINING)
    for name, data in unlike.items():
        network.add(name, linear(), FORMS[form](data.train), data.test)
    for result in network.run().values():
        assert result.accuracy > 0.85
        assert p2pfl.load_model(result.file, linear()).predict(NEW_ROWS).tolist() == NEW_CLASSES
        new_file = write(tmp_path, new=NEW_ROWS.assign(ill=NEW_CLASSES))["new"]
        new = p2pfl.load_data(new_file, encoding=result.preparation, whole=True).test
        assert [result.labels[index] for index in result.model(new.inputs).argmax(1)] == NEW_CLASSES


@pytest.mark.parametrize("form", ["samples", pytest.param("loader", marks=pytest.mark.slow)])
def test_simulated_clients_train_on_the_agreed_columns(unlike, form: str, tmp_path: Path) -> None:
    clients = {name: (FORMS[form](data.train), data.test) for name, data in unlike.items()}
    p2pfl.simulate(model=linear(), clients=clients, out=tmp_path / "run", **TRAINING)
    model = p2pfl.load_model(tmp_path / "run" / "models" / "mean.safetensors", linear())
    assert model.predict(NEW_ROWS).tolist() == NEW_CLASSES


@pytest.mark.slow
def test_named_model_agrees_on_the_columns_of_loaded_samples(unlike, tmp_path: Path) -> None:
    network = p2pfl.LocalNetwork(out=tmp_path / "run", **TRAINING)
    for name, data in unlike.items():
        network.add(name, "logistic", data.train, data.test)
    assert p2pfl.load_model(network.run()["b"].file).predict(NEW_ROWS).tolist() == NEW_CLASSES


@pytest.mark.slow
def test_module_that_does_not_fit_is_told_the_sizes_that_work(tmp_path: Path) -> None:
    first = patients(0).assign(ward=np.resize(["a", "b"], 200))
    second = patients(1).assign(ward=np.resize(["b", "c"], 200))
    second.loc[second.age > 70, "ill"] = "very"
    datasets = {name: p2pfl.load_data(file, target="ill") for name, file in write(tmp_path, a=first, b=second).items()}

    def train(build):
        network = p2pfl.LocalNetwork(rounds=1)
        for name, data in datasets.items():
            network.add(name, build(data), data.train, data.test)
        return network.run()

    for build in (lambda data: linear(data.input_shape[0], data.outputs), lambda data: linear(5, data.outputs)):
        with pytest.raises(ModelError, match=naming("5 inputs", "3 outputs")):
            train(build)
    assert train(lambda data: linear(5, 3))["a"].labels == ("no", "very", "yes")
    assert train(lambda data: nn.LazyLinear(3))["a"].model.in_features == 5


@pytest.mark.slow
@pytest.mark.parametrize("outputs", [1, 3])
def test_saved_module_with_one_logit_or_a_spare_output_predicts(unlike, outputs: int, tmp_path: Path) -> None:
    def binary_loss(logits, targets):
        return nn.functional.binary_cross_entropy_with_logits(logits[:, 0], targets.float())

    network = p2pfl.LocalNetwork(out=tmp_path / "run", **TRAINING)
    for name, data in unlike.items():
        network.add(name, linear(2, outputs), data.train, data.test, loss=binary_loss if outputs == 1 else None)
    assert p2pfl.load_model(network.run()["b"].file, linear(2, outputs)).predict(NEW_ROWS).tolist() == NEW_CLASSES


@pytest.mark.slow
def test_resumed_module_keeps_the_agreed_encoding(unlike, tmp_path: Path) -> None:
    preparations = []
    for rounds in (1, 2):
        network = p2pfl.LocalNetwork(out=tmp_path / "run", resume=rounds > 1, alone=True)
        for name, data in unlike.items():
            network.add(name, linear(), data.train, data.test)
        result = network.run(rounds)["b"]
        assert result.verdict.versus_alone is not None
        preparations.append(read_model_metadata(result.file).preparation)
    assert preparations[0] == preparations[1]
    assert [column["name"] for column in preparations[1]["columns"]] == ["age", "weight"]


def test_subsets_of_one_file_keep_its_encoding(unlike) -> None:
    data, network = unlike["a"], p2pfl.LocalNetwork(rounds=1)
    for index, name in enumerate("ab"):
        network.add(name, linear(), Subset(data.train, range(index, len(data.train), 2)), data.test)
    assert network.run()["a"].preparation == data.preparation


def test_test_file_gets_the_training_encoding_and_changed_samples_keep_theirs(unlike) -> None:
    train, test = unlike["a"], unlike["b"].test
    age = train.preparation["columns"][0]
    ages = find_loaded_samples(train.train, test).data.test.inputs[:, 0] * age["std"] + age["mean"]
    np.testing.assert_allclose(ages, test.rows.frame["age"], rtol=1e-5)
    train.train.inputs *= 2
    assert find_loaded_samples(train.train) is None


@pytest.mark.exhaustive
def test_very_wide_tables_share_their_scales(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    tables = {
        name: pd.DataFrame(rng.normal(mean, 3, (30, 900)).round(1)).add_prefix("gene_").assign(ill=np.arange(30) % 2)
        for name, mean in (("a", 10), ("b", 12))
    }
    files = write(tmp_path, **tables)
    preparations = []
    for rounds in (1, 2):
        network = p2pfl.LocalNetwork(out=tmp_path / "run", resume=rounds > 1, lr=0.001)
        for name, file in files.items():
            network.add(name, "logistic", file, target="ill")
        preparations += [result.preparation for result in network.run(rounds).values()]
    assert all(preparation == preparations[0] for preparation in preparations)
    assert np.mean([column["mean"] for column in preparations[0]["columns"]]) == pytest.approx(10, abs=0.2)


def test_scales_that_are_too_many_to_send_must_be_equal() -> None:
    columns = [NumericColumn("x", mean, 1.0) for mean in np.random.default_rng(0).random(8000).tolist()]
    packed = pack_scales([(column.mean, column.std) for column in columns], columns)
    assert with_packed_scales(columns, packed) == tuple(columns)
    with pytest.raises(DataError, match=naming("--preparation")):
        with_packed_scales(columns[::-1], packed)
    with pytest.raises(DataError, match=naming("malformed")):
        with_packed_scales(columns[:2], pack_scales([(0.0, 1.0), (0.0, 0.0)], columns[:2]))


def train_named(files: dict[str, str], **settings) -> p2pfl.Result:
    network = p2pfl.LocalNetwork(**TRAINING)
    for name, file in files.items():
        network.add(name, "logistic", file, target="ill", **settings)
    return network.run()["a"]


@pytest.mark.slow
def test_named_model_trains_on_a_table_with_gaps_names_and_dates(tmp_path: Path, caplog) -> None:
    rows = np.arange(200)
    extra = {
        "record": [f"R-{row}x" for row in rows],
        "seen": pd.Timestamp("2020-01-01") + pd.to_timedelta(rows * 37 % 200, "D"),
    }
    untidy = patients(1).assign(**extra)
    untidy.loc[rows % 10 == 0, "weight"] = np.nan
    files = write(tmp_path, a=patients(0), b=untidy)
    result = train_named(files, out=tmp_path / "run")
    assert p2pfl.load_model(result.file).predict(NEW_ROWS).tolist() == NEW_CLASSES
    assert "ignored record, seen" in caplog.text
    with pytest.raises(DataError, match="empty cells"):
        train_named(files, missing="refuse")


@pytest.mark.slow
@pytest.mark.parametrize(("column", "cells"), [("ill", [""] * 60), ("weight", ["8o.5"] * 2)])
def test_named_model_refuses_a_table_with_two_readings(column: str, cells: list[str], tmp_path: Path) -> None:
    table = patients(1).astype(str)
    table.loc[: len(cells) - 1, column] = cells
    with pytest.raises(DataError, match=column):
        train_named(write(tmp_path, a=patients(0), b=table))


def train_live(files: dict[str, str], out: Path, **options_of_c: str) -> None:
    network = p2pfl.LocalNetwork(rounds=1, out=out)
    for name, file in files.items():
        network.add(name, "logistic", file, target="ill", **(options_of_c if name == "c" else {}))
    network.run()


def train_simulated(files: dict[str, str], out: Path, **options: str) -> None:
    p2pfl.simulate(model="logistic", clients=files, target="ill", rounds=1, out=out, **options)


@pytest.mark.slow
@pytest.mark.parametrize(("train", "prefix"), [(train_live, ""), (train_simulated, "c/")])
@pytest.mark.parametrize("fault", ["unit", "class"])
def test_suspect_table_trains_after_either_printed_option(train, prefix: str, fault: str, tmp_path: Path) -> None:
    odd = patients(2)
    if fault == "unit":
        odd["weight"] *= 2.2046
        readings = [{"factor": f"{prefix}weight=0.4536"}, {"factor": "weight=1"}]
    else:
        odd["ill"] = odd["ill"].replace("yes", "sick")
        readings = [{"recode": f"{prefix}ill:sick=yes"}, {"classes": "no,sick,yes"}]
    files = write(tmp_path, a=patients(0), b=patients(1), c=odd)
    printed = [f'{name}="{value}"' for options in readings for name, value in options.items()]
    with pytest.raises(UsageError, match=naming(*printed)):
        train(files, tmp_path / "run0")
    for index, options in enumerate(readings):
        train(files, tmp_path / f"run{index}", **options)  # the refused attempt has left its folder free
