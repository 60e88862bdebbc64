"""Runs a shortened version of each example and checks its output."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support import forked, programs
from tests.support.messages import line_mentions
from tests.support.slack import SLACK
from tests.support.strict_warnings import WARNING_ACTION

EXAMPLES = Path(__file__).parent.parent / "examples"
STARTING = str(Path(__file__).parent / "support" / "starting.py")


def run(*arguments: str, within_s: float = 120) -> str:
    """Run an example and return its output. The example must succeed without warnings."""
    process = programs.python(*arguments, cwd=EXAMPLES, within_s=within_s)
    assert process.returncode == 0, process.stderr
    return process.stdout


@pytest.mark.exhaustive
def test_alice_and_bob_learn_locally_rare_digits() -> None:
    output = run("in_process/alice_and_bob.py", "2")
    accuracies = [float(text) for text in re.findall(r"accuracy (0\.\d+)", output)]
    assert len(accuracies) == 2
    assert min(accuracies) > 0.6


@pytest.mark.exhaustive
def test_csv_regression_beats_mean_baseline() -> None:
    output = run("own_model/regression.py", "10")
    baseline = float(re.search(r"the mean: ([\d.]+)", output)[1])
    errors = [float(text) for text in re.findall(r"^(?:north|south|west): ([\d.]+)", output, re.MULTILINE)]
    assert len(errors) == 3
    assert max(errors) < 0.8 * baseline


@pytest.mark.exhaustive
@pytest.mark.parametrize("example", ["segmentation", "detection"])
def test_torchvision_model_lowers_its_loss_on_three_peers(example: str) -> None:
    losses = re.findall(r"^\w+: test loss ([\d.]+) -> ([\d.]+)", run(f"own_model/{example}.py", "3"), re.MULTILINE)
    assert len(losses) == 3
    assert all(float(last) < 0.9 * float(first) for first, last in losses)


@pytest.mark.exhaustive
def test_language_model_shares_only_adapters_and_beats_local_training(tmp_path: Path) -> None:
    output = run("own_model/language_model.py", _small_language_model(tmp_path))
    adapters = int(re.search(r"adapters: (\d+) bytes", output)[1])
    rows = re.findall(r"^(.+): perplexity ([\d.]+), (\d+) bytes", output, re.MULTILINE)
    assert [owners for owners, *_ in rows] == ["licenses, python, guides", "licenses", "python", "guides"]
    together, *alone = (float(perplexity) for _, perplexity, _ in rows)
    assert together < sum(alone) / 3
    assert adapters < int(rows[0][2]) < 1.02 * adapters


def _small_language_model(folder: Path) -> str:
    """Write an untrained GPT-2 that reads single bytes, so that nothing has to be downloaded."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    bytes = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({byte: number for number, byte in enumerate(bytes)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    sizes = {"vocab_size": 256, "n_layer": 2, "n_embd": 256, "n_head": 2, "n_positions": 32}
    torch.manual_seed(0)
    GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)).save_pretrained(folder)
    return str(folder)


@pytest.mark.exhaustive
def test_lan_peers_discover_each_other() -> None:
    command = [forked.python(), "-W", WARNING_ACTION, "lan/peer.py"]
    with subprocess.Popen(
        [*command, "1/2", "127.0.0.1", "2"], cwd=EXAMPLES, stdout=subprocess.PIPE, text=True
    ) as first:
        try:
            second = run("lan/peer.py", "2/2", "127.0.0.1", "2")
            output, _ = first.communicate(timeout=60 * SLACK)
        finally:
            first.kill()
    assert "with peer-1, peer-2" in output
    assert "with peer-1, peer-2" in second


@pytest.mark.exhaustive
def test_key_rotation_does_not_interrupt_training() -> None:
    output = run(STARTING, forked.python(), "trust/rotation.py")
    assert line_mentions(output, "new key", "alice, bob, carol")
    assert re.search(r"missing models: 0 in [1-9]\d* rounds", output)
    assert line_mentions(output, "old key", "no peer", "3 s")
    assert float(re.search(r"lowest accuracy (0\.\d+)", output)[1]) > 0.8


@pytest.mark.exhaustive
def test_secure_averaging_matches_plain_averaging() -> None:
    output = run("privacy/secure_averaging.py", "2")
    differences = [float(text) for text in re.findall(r"largest weight difference (\S+)", output)]
    assert len(differences) == 5
    assert 0 < max(differences) < 1e-3
    assert min(float(text) for text in re.findall(r"accuracy (0\.\d+) masked", output)) > 0.4


@pytest.mark.exhaustive
def test_neighbor_reconstructs_image_only_from_plain_update(tmp_path: Path) -> None:
    output = run("privacy/what_a_neighbor_sees.py", str(tmp_path / "seen.png"), "1")
    psnr = {name: float(text) for name, text in re.findall(r"image 1, (\w+): ([\d.]+) dB", output)}
    baseline = float(re.search(r"baseline ([\d.]+) dB", output)[1])
    assert psnr["plain"] > 30
    assert max(psnr["noise"], psnr["masks"]) < baseline
    assert (tmp_path / "seen.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.exhaustive
def test_secure_statistics_match_pooled_mean() -> None:
    output = run("privacy/secure_statistics.py")
    means = re.findall(r"mean ([\d.]+)", output)
    assert len(means) == 4
    assert len(set(means)) == 1
    assert output.count("of 180 patients") == 3


@pytest.mark.exhaustive
def test_private_hospitals_learn_and_report_spent_budget() -> None:
    output = run("privacy/hospitals.py", "2")
    rows = re.findall(r"^(\w+): accuracy (0\.\d+), privacy budget spent: epsilon ([\d.]+) of 10", output, re.MULTILINE)
    assert len(rows) == 6
    assert min(float(accuracy) for _, accuracy, _ in rows) > 0.4
    assert all(3.9 < float(spent) <= 4.0 for *_, spent in rows)


@pytest.mark.exhaustive
def test_private_gossip_beats_private_local_training() -> None:
    output = run("privacy/gossip_pays.py", "1", "1")
    accuracies = [float(text) for text in re.findall(r"accuracy (0\.\d+)", output)]
    assert len(accuracies) == 3
    assert 0.5 < accuracies[0] < min(accuracies[1:])


@pytest.mark.exhaustive
def test_pysyft_loop_learns_mnist_on_two_workers() -> None:
    output = run("remote/early_pysyft_mnist.py")  # --processes gives identical results (see test_workers.py)
    assert float(re.search(r"accuracy (0\.\d+) on 2000 test images", output)[1]) >= 0.95


@pytest.mark.exhaustive
def test_remote_recurrent_model_learns_spoken_digits() -> None:
    output = run("remote/spoken_digits.py", "3")
    assert float(re.search(r"accuracy (0\.\d+) on the test recordings", output)[1]) >= 0.85


@pytest.mark.exhaustive
def test_keyboard_model_is_no_worse_than_local_word_counts() -> None:
    output = run("demo/keyboard.py", "4", "8")
    counts, together = map(float, re.findall(r"([\d.]+) % ", output))
    assert 15 < counts < 30
    assert together > counts - 1  # four writers and eight rounds give little gain


@pytest.mark.exhaustive
def test_hospital_demo_beats_local_training_on_all_patients() -> None:
    output = run("demo/hospital.py", "2")
    alone, together = map(float, re.search(r"all hospitals: ([\d.]+)% alone, ([\d.]+)% together", output).groups())
    assert together > 75
    assert together > alone + 4
    own_patients = r"^.*'s own patients: .* personalized, significantly better \d times, worse \d times$"
    assert len(re.findall(own_patients, output, re.MULTILINE)) == 5


@pytest.mark.exhaustive
def test_voice_demo_beats_local_training() -> None:
    output = run("demo/voice.py", "1")
    alone, together = map(float, re.search(r"all six: ([\d.]+)% alone, ([\d.]+)% together", output).groups())
    assert together > alone + 8


@pytest.mark.exhaustive
def test_demo_picture_is_plotted_from_run_folder(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    demo = ["-m", "p2pfl.cli.app", "demo", "--peers", "2", "--rounds", "1", "--out", str(folder), "--json"]
    run(*demo)
    output = run("demo/picture.py", str(folder), str(tmp_path / "picture.png"))
    assert "mean accuracy" in output
    assert (tmp_path / "picture.png").read_bytes().startswith(b"\x89PNG")


def test_every_example_is_short_and_indexed_with_guide() -> None:
    index = (EXAMPLES / "README.md").read_text(encoding="utf-8")
    for path in EXAMPLES.rglob("*.py"):
        assert len(path.read_text(encoding="utf-8").splitlines()) < 60, path
        assert re.search(rf"\]\({path.relative_to(EXAMPLES).parts[0]}\).*\]\(\.\./docs/", index), path


@pytest.mark.exhaustive
def test_topology_comparison_runs_and_stays_short(tmp_path: Path) -> None:
    output = run("experiments/compare.py", str(tmp_path / "compare.png"), "4")
    assert "noise floor" in output
    assert line_mentions(output, "rho", "noise floor", "consensus distance", "1.00")
    assert (tmp_path / "compare.png").read_bytes().startswith(b"\x89PNG")
    code = (EXAMPLES / "experiments/compare.py").read_text(encoding="utf-8").splitlines()
    assert len(code) <= 32


@pytest.mark.slow
def test_custom_topology_is_predicted_and_trained() -> None:
    output = run("experiments/own_topology.py", "10")
    assert "villages: 16 peers, 24 edges, spectral gap 0.0656" in output
    distances = {name: float(text) for name, text in re.findall(r"^(\w+): .* distance ([\d.]+)", output, re.MULTILINE)}
    assert distances["torus"] < distances["villages"]


@pytest.mark.exhaustive
def test_d_cliques_have_ten_neighbors_and_beat_a_random_graph() -> None:
    output = run("experiments/d_cliques.py", "3")
    rows = {
        name: (float(degree), float(mean)) for name, degree, mean in re.findall(r"(.*): (\S+) nei.*?y (\S+)%", output)
    }
    assert rows["D-Cliques"][0] == 9.9  # as in the paper
    assert rows["D-Cliques"][1] > rows["random-regular"][1]


@pytest.mark.exhaustive
def test_similar_neighbors_find_their_group() -> None:
    similar, random = map(int, re.findall(r"(\d+)% of the models", run("experiments/similar_neighbors.py", "2")))
    assert similar > 90 > 30 > random


@pytest.mark.exhaustive
def test_personalized_models_beat_global_model_on_local_data() -> None:
    output = run("experiments/own_part.py")
    accuracies = {
        name: float(mean) for name, mean in re.findall(r"^(.*): mean accuracy (0\.\d+), worst", output, re.MULTILINE)
    }
    global_accuracy = accuracies["global model"]
    assert accuracies["shared body, local head"] > global_accuracy + 0.02
    assert accuracies["fine-tuned global model"] > global_accuracy + 0.02


@pytest.mark.exhaustive
def test_sharing_adapters_matches_full_model_with_fewer_bytes() -> None:
    output = run("own_model/adapters.py", "20")
    before = float(re.search(r"before fine-tuning: accuracy ([\d.]+)", output)[1])
    (adapter_accuracy, adapter_bytes), (full_accuracy, full_bytes) = re.findall(
        r"shared: accuracy ([\d.]+), (\d+) bytes", output
    )
    assert adapter_accuracy == full_accuracy
    assert float(adapter_accuracy) > before + 0.2
    assert 7 * int(adapter_bytes) < int(full_bytes)


@pytest.mark.exhaustive
def test_convergence_example_plots_from_run_folder(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    options = ["--data", "digits", "--peers", "4", "--rounds", "3", "--steps", "2", "--model", "logistic", "--json"]
    run("-m", "p2pfl.cli.app", "simulate", *options, "--out", str(folder))
    output = run("experiments/convergence.py", str(folder), str(tmp_path / "distance.png"), ".3")
    assert re.search(r"Ξ², where it settles +[\d.e-]+ +[\d.e-]+ ", output)
    assert (tmp_path / "distance.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.exhaustive
def test_topology_table_orders_consensus_distances_in_short_run() -> None:
    output = run(STARTING, forked.python(), "topology_table.py", "40", "1", "0.1")
    assert "the consensus distances are in the expected order" in output


@pytest.mark.exhaustive
@pytest.mark.parametrize("data", ["digits", "mnist10k"])
def test_prediction_ranks_twelve_topologies(data: str) -> None:
    output = run(STARTING, forked.python(), "prediction.py", data, "30", "1")
    assert len(re.findall("floor", output)) == 12
    assert float(re.search(r"with consensus distance: ([\d.]+)", output)[1]) >= 0.9


@pytest.mark.exhaustive
def test_clinics_train_model_proposed_by_scientist() -> None:
    output = run(STARTING, forked.python(), "grid/clinics.py", "2")
    assert len(re.findall(r"^(?:north|south|west) +scans .* research$", output, re.MULTILINE)) == 3
    assert output.count("scans: done") == 3
    assert float(re.search(r"accuracy (0\.\d+)", output)[1]) > 0.6


@pytest.mark.exhaustive
def test_bias_correcting_algorithms_beat_gossip_on_skewed_data() -> None:
    output = run("algorithms/skewed.py", "200", "1")
    gains = {name: float(gain) for name, gain in re.findall(r"^ *(\w.*): .* seed +([+-][\d.]+) over", output, re.M)}
    assert gains.pop("gossip") == 0
    assert len(gains) == 5
    assert min(gains.values()) > 1


@pytest.mark.exhaustive
def test_compression_example_plots_and_saves_bytes(tmp_path: Path) -> None:
    output = run("algorithms/thin_wire.py", str(tmp_path / "thin.png"), "20", "1")
    sent = [float(text) for text in re.findall(r"([\d.]+) MB per peer$", output, re.MULTILINE)]
    assert len(sent) == 5
    assert sent[0] > 30 * sent[-1]
    assert (tmp_path / "thin.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.exhaustive
def test_overlap_is_compared_at_equal_time_and_equal_rounds() -> None:
    output = run("algorithms/overlap.py", "4", "1")
    rows = re.findall(r"^(gossip|quasi-global-momentum) +(\d+) +([\d.]+) % +([\d.]+) % +([\d.]+) %$", output, re.M)
    assert [(name, int(rounds)) for name, rounds, *_ in rows] == [
        (name, rounds) for name in ("gossip", "quasi-global-momentum") for rounds in (1, 2, 4)
    ]
    assert all(float(same_time) <= float(same_rounds) for *_, same_time, same_rounds in rows)


@pytest.mark.exhaustive
def test_robust_rules_survive_attack_that_breaks_mean() -> None:
    output = run("algorithms/liars.py", "20", "1", "sign-flip")
    mean, *rules = map(float, re.search(r"sign-flip +(.*)", output)[1].split())
    assert mean < 30
    assert len(rules) == 3
    assert min(rules) > mean + 20
