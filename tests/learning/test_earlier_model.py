"""Tests for runs that continue from a saved model: its schema is adopted, and its training rows are never tested."""

import pandas as pd
import pytest

import p2pfl
from p2pfl.errors import DataError
from p2pfl.events import Warned
from p2pfl.grid.publication.publish import publish
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.messages import naming
from tests.support.patients import patients, write


def train(folder, frames, settings=None, rounds=1, **first_peer):
    """Run one peer per table, and return the last peer's builder, its model file, and all warnings."""
    events = []
    network = p2pfl.LocalNetwork(sinks=(events.append,), **(settings or {}))
    folder.mkdir(exist_ok=True)
    for index, frame in enumerate(frames):
        file, options = write(folder / f"{index}.csv", frame), {} if index else first_peer
        peer = network.add(str(9 - index), "logistic", file, target="ill", out=folder, **options)
    network.run(rounds)
    warnings = " ".join(event.text for event in events if isinstance(event, Warned))
    return peer._config.training.model, peer.model_path, warnings


@pytest.mark.exhaustive
def test_network_adopts_the_schema_of_one_peers_file(tmp_path):
    model = train(tmp_path / "old", [patients(100)])[1]
    frames = [patients(100, 1).iloc[:, ::-1].query("ill == 'yes'"), patients(100, 2).iloc[:, ::-1]]
    _, new, warnings = train(tmp_path / "new", frames, init=model)
    assert read_model_metadata(new).preparation == read_model_metadata(model).preparation
    assert "not used" not in warnings


@pytest.mark.exhaustive
@pytest.mark.parametrize("origin", ["one file", "client files"])
def test_simulated_model_leaves_the_machine_without_rare_categories(tmp_path, origin):
    frame = patients(100).assign(ward=["general"] * 45 + ["isolation"] * 3 + ["surgery"] * 52)
    file = write(tmp_path / "all.csv", frame)
    settings = {"model": "logistic", "target": "ill", "rounds": 1}
    if origin == "client files":
        settings["clients"] = [write(tmp_path / f"{part}.csv", frame[part::2]) for part in range(2)]
    else:
        settings |= {"data": file, "peers": 2}
    p2pfl.simulate(**settings, out=tmp_path / "simulated")
    model = min((tmp_path / "simulated" / "models").glob("*.safetensors"))
    assert "isolation" in str(read_model_metadata(model).preparation)

    _, received, warnings = train(tmp_path / "live", [frame, patients(100, 1).assign(ward="general")], init=model)
    assert "not used" not in warnings
    published = tmp_path / "published.safetensors"
    published.write_bytes(publish("wards", model).file_contents)
    (tmp_path / "ward_rows.py").write_text(f"import p2pfl\ndef load(): return p2pfl.load_data({file!r}, target='ill')")
    described = publish("described", model, data=f"{tmp_path / 'ward_rows.py'}:load").file_contents
    for sent in (received.read_bytes(), published.read_bytes(), described):
        assert b"general" in sent
        assert b"isolation" not in sent
    usual_rows = frame.query("ward != 'isolation'")
    expected = p2pfl.load_model(model).predict_proba(usual_rows)
    assert p2pfl.load_model(published).predict_proba(usual_rows) == pytest.approx(expected)


@pytest.mark.slow
def test_all_differences_are_named(tmp_path):
    model = train(tmp_path / "old", [patients(100)])[1]
    frame = (
        patients(100).rename(columns={"bp": "pressure"}).assign(sugar=["low", "high"] * 50, ill=["no", "maybe"] * 50)
    )
    with pytest.raises(DataError, match=naming("bp", "pressure", "sugar", "maybe")):
        train(tmp_path / "new", [frame], init=model)


@pytest.mark.system
@pytest.mark.parametrize("share_init", [False, True])
def test_secure_run_adopts_scales_only_with_permission(tmp_path, share_init):
    model = train(tmp_path / "old", [patients(100)])[1]
    frames = [patients(60, seed).iloc[:, ::-1] for seed in range(1, 5)]
    _, new, warnings = train(
        tmp_path / "new", frames, {"secure": True, "topology": "complete"}, init=model, share_init=share_init
    )
    assert (read_model_metadata(new).preparation == read_model_metadata(model).preparation) == share_init
    assert ("another order" in warnings) != share_init


@pytest.mark.exhaustive
def test_trained_rows_stay_in_training_through_resume_and_a_chain_of_inits(tmp_path):
    frame, trained, options = patients(100), set(), {}
    for step, folder in enumerate("aabc"):
        frame = pd.concat([frame, patients(50, step + 1)]).iloc[:, ::-1]
        builder, model, warnings = train(
            tmp_path / folder, [frame], {"seed": 1 + step // 2}, 1 + (step == 1), validation=0.2, **options
        )
        rows = set(builder.loaded.train.rows.positions)
        assert trained < rows
        assert len(builder.loaded.test) > 0.12 * len(frame)
        assert ("moved" in warnings) == bool(step)
        trained, options = rows, {"init": model} if step else {"resume": True}
    assert (tmp_path / "a/models/round-1/9.safetensors").exists()
