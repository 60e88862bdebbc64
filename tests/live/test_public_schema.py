"""Tests that with differential privacy, nothing a peer sends before its first noisy model depends on its samples."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from PIL import Image

from p2pfl import LocalNetwork, load_data
from p2pfl.data.images.loading import image_preprocessing
from p2pfl.data.schema.schema import decode_peer_schema
from p2pfl.data.tables.declarations.declared_preprocessing import preprocessing_from_declarations
from p2pfl.errors import RecipeError
from p2pfl.events import RunEvent, Warned
from p2pfl.extensions.participation.protocol import TALLY_REPORT
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.network import memory
from p2pfl.protocol.membership.run_separation import STANDING
from p2pfl.protocol.messages import (
    Ack,
    Extension,
    Hello,
    MembershipUpdate,
    Message,
    ModelOffer,
    ModelReady,
    Ping,
    ProgressUpdate,
    RejectionNotice,
    Start,
    decode,
)
from p2pfl.protocol.starting.connectivity_check import CONNECTIVITY_QUERY, CONNECTIVITY_REPLY
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.recipe.recipe import NetworkRecipe

COLUMNS = preprocessing_from_declarations({"age": (0.0, 100.0), "ward": ("heart", "lung")}, "ill", ("no", "yes"))
WORDS = ("good", "bad", "day", "night", "house", "water", "very", "the")
NUM_SAMPLES = 24
# Fields that differ between runs: random ids, keys, signatures, times, and the digest of the noisy model.
RANDOM_FIELDS = {
    "instance",
    "me",
    "members",
    "waited_s",
    "started_ms",
    "token",
    "view",
    "receiver",
    "signature",
    "payload",
}
SIZE_DEPENDENT_FIELDS = {"steps", "train_s", "usual_s"}  # fields that depend on the number of samples

Arguments = dict[str, Any]  # keyword arguments of `LocalNetwork.add`


def table(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    """Write a table. The extra row is an outlier, the tenth row of its ward, and the only one with a different age."""
    rows = [f"50,{'lung' if row < 9 else 'heart'},{random.choice(['no', 'yes'])}" for row in range(NUM_SAMPLES)]
    (folder / "rows.csv").write_text("\n".join(["age,ward,ill", *rows, *["900,lung,no"] * extra]))
    return {"train": str(folder / "rows.csv"), "preparation": COLUMNS}


def loaded_table(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    return {"train": load_data(table(folder, random, extra)["train"], preparation=COLUMNS)}


def table_with_other_values(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    arguments = table(folder, random, False)
    with (folder / "rows.csv").open("a") as file:
        file.write("\n50,psychiatry,maybe" * extra)
    return arguments


def tensors(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    targets = np.array([0, 1] * (NUM_SAMPLES // 2) + [7] * extra)
    return {"train": (random.normal(size=(len(targets), 3)), targets), "classes": "0,1,2"}


def npz(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    x, y = tensors(folder, random, extra)["train"]
    np.savez(folder / "rows.npz", x=x, y=y)
    return {"train": str(folder / "rows.npz"), "preparation": {"kind": "array", "labels": [0, 1]}}


def images(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    """Write class folders of images. The extra image sorts first, is the only color image, and is its class's tenth."""
    for kind, count in (("cat", 9), ("dog", 10), ("fox", 10)):
        (folder / kind).mkdir()
        for number in range(1, count + 1):
            Image.fromarray(random.integers(0, 255, (6, 6), dtype=np.uint8)).save(folder / kind / f"{number}.png")
    if extra:
        Image.fromarray(random.integers(0, 255, (7, 9, 3), dtype=np.uint8)).save(folder / "cat" / "0.png")
    return {"train": str(folder)}


def text_folders(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    """Write class folders of texts. The extra text is the longest, and the only one in its class."""
    for kind, count in (("bad", 12), ("good", 12), ("other", int(extra))):
        (folder / kind).mkdir()
        for number in range(count):
            (folder / kind / f"{number}.txt").write_text(" ".join(random.choice(WORDS, 4 if count > 1 else 300)))
    return {"train": f"{folder}:length=4", "model": "transformer:hidden=4,layers=1,heads=1"}


def text_column(folder: Path, random: np.random.Generator, extra: bool) -> Arguments:
    rows = [f"{' '.join(random.choice(WORDS, 4))},{kind}" for kind in ["bad", "good"] * 4 + ["other"] * extra]
    (folder / "rows.csv").write_text("\n".join(["review,stars", *rows]))
    model = "transformer:hidden=4,layers=1,heads=1"
    return {"train": f"{folder}/rows.csv:text=review,target=stars,length=4", "model": model, "classes": "bad,good"}


DatasetFactory = Callable[[Path, np.random.Generator, bool], Arguments]


def create_dataset(factory: DatasetFactory, folder: Path, seed: int = 0, extra: bool = False) -> Arguments:
    folder.mkdir(parents=True)
    return {"model": "logistic", **factory(folder, np.random.default_rng(seed), extra)}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Message]:
    """Record the messages that the first peer of a `LocalNetwork` sends through its transport."""
    messages: list[Message] = []
    send = memory._MemoryLink.send

    async def record(end: memory._MemoryLink, data: bytes) -> None:
        if end.remote != "memory:1" and end.other is not None and end.other.remote == "memory:1":
            messages.append(decode(data))
        await send(end, data)

    monkeypatch.setattr(memory._MemoryLink, "send", record)
    return messages


def run_with_latecomer(network: LocalNetwork, late: str, builds: int) -> None:
    """Run all peers, but start `late` only after the others have built a total of `builds` models."""
    accept_model, progress = Lobby.accept_model, asyncio.Semaphore(0)

    async def run(name: str) -> None:
        for _ in range(builds if name == late else 0):
            await progress.acquire()
        assert (await network.peers[name].run()).history[0].neighbors

    async def run_all() -> None:
        await asyncio.wait_for(asyncio.gather(*map(run, network.peers)), 60)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Lobby, "accept_model", lambda *arguments: progress.release() or accept_model(*arguments))
        asyncio.run(run_all())


def messages_until_first_model(messages: list[Message], public: set[str]) -> set[bytes]:
    """Return the distinct messages up to the first offer, without random and public fields."""
    first = next(index for index, message in enumerate(messages) if isinstance(message, ModelOffer))
    transcript = set()
    for message in messages[: first + 1]:
        if isinstance(message, Hello | ModelReady | Start | ModelOffer):
            fields = {key: value for key, value in msgspec.structs.asdict(message).items() if key not in public}
            if isinstance(message, Hello):
                fields.pop("digest")  # of the membership table, whose ids are random
            if isinstance(message, Start):
                fields["running"] = msgspec.structs.replace(message.running, id="", agreement=b"")  # random ids
            transcript.add(msgspec.json.encode([type(message).__name__, fields]))
        elif isinstance(message, Extension) and message.kind == STANDING:
            transcript.add(msgspec.json.encode([STANDING, msgspec.msgpack.decode(message.body) | {"id": ""}]))
        elif isinstance(message, Extension) and message.kind == TALLY_REPORT:
            transcript.add(msgspec.json.encode([TALLY_REPORT, message.body]))
        else:  # these depend on timing, and carry only ids, addresses and round numbers
            is_connectivity_check = isinstance(message, Extension) and message.kind in (
                CONNECTIVITY_QUERY,
                CONNECTIVITY_REPLY,
            )
            is_duplicate_connection = message == RejectionNotice("second connection")
            assert (
                is_connectivity_check
                or is_duplicate_connection
                or isinstance(message, MembershipUpdate | ProgressUpdate | Ping | Ack)
            )
    return transcript


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("factory", "unit"),
    [
        *((factory, "sample") for factory in (table, loaded_table, table_with_other_values, tensors, npz, images)),
        *((factory, "peer") for factory in (table, tensors, images, text_folders, text_column)),
    ],
)
def test_extra_sample_does_not_change_messages_before_first_model(
    tmp_path: Path, sent: list[Message], factory: DatasetFactory, unit: str
) -> None:
    transcripts = []
    for extra in (False, True):
        sent.clear()
        network = LocalNetwork(epsilon=4.0, dp_unit=unit, batch_size=1 if unit == "peer" else 32, rounds=1)
        network.add("a", **create_dataset(factory, tmp_path / str(extra) / "a", 1, extra))
        network.add("b", **create_dataset(factory, tmp_path / str(extra) / "b", 2))
        run_with_latecomer(network, "b", 1)  # the start order determines which messages are sent
        transcripts.append(
            messages_until_first_model(sent, RANDOM_FIELDS | (SIZE_DEPENDENT_FIELDS if unit == "sample" else set()))
        )
    assert {msgspec.json.decode(encoded)[0] for encoded in transcripts[0]} == {
        "Hello",
        "ModelReady",
        "Start",
        "ModelOffer",
        STANDING,
        TALLY_REPORT,
    }
    assert transcripts[0] == transcripts[1]


@pytest.mark.slow
def test_pairwise_offers_count_rounds_instead_of_steps(tmp_path: Path, sent: list[Message]) -> None:
    network = LocalNetwork(noise=1.0, dp_unit="peer", algorithm="pairwise", batch_size=2, rounds=2)
    for name in "ab":
        network.add(name, **create_dataset(tensors, tmp_path / name))
    network.run()
    steps = {message.steps for message in sent if isinstance(message, ModelOffer)}
    assert steps
    assert steps <= {1, 2}


@pytest.mark.slow
def test_gradient_tracking_with_peer_level_privacy_requires_fixed_steps(tmp_path: Path) -> None:
    def run(folder: Path, **settings: Any) -> int:
        network = LocalNetwork(noise=1.0, dp_unit="peer", algorithm="gradient-tracking", rounds=1, **settings)
        network.add("a", **create_dataset(tensors, folder))
        return network.run()["a"].round

    with pytest.raises(RecipeError, match="steps=20"):
        run(tmp_path / "epochs")
    assert run(tmp_path / "steps", steps=2) == 1


@pytest.mark.system
def test_waiting_peer_hides_measured_schema_from_peer_requesting_noise(tmp_path: Path, sent: list[Message]) -> None:
    events: list[RunEvent] = []
    network = LocalNetwork(rounds=1, min_peers=2)
    network.add("a", **create_dataset(images, tmp_path / "a", extra=True), sinks=(events.append,))
    network.add("b", **create_dataset(images, tmp_path / "b"), noise=1.0)
    run_with_latecomer(network, "b", 1)
    assert {decode_peer_schema(message.meaning).shape for message in sent if isinstance(message, ModelReady)} == {
        (3, 32, 32)
    }
    assert not any(isinstance(event, Warned) and "--epsilon" in event.text for event in events)


@pytest.mark.system
def test_schema_agreed_without_noise_is_discarded_with_warning(tmp_path: Path, sent: list[Message]) -> None:
    events: list[RunEvent] = []
    network = LocalNetwork(rounds=1, min_peers=3)
    network.add("b", **create_dataset(images, tmp_path / "b"), sinks=(events.append,))
    network.add("a", **create_dataset(images, tmp_path / "a", extra=True))
    network.add("c", **create_dataset(images, tmp_path / "c"), noise=1.0)
    run_with_latecomer(network, "c", 3)  # b builds a second model to match the first image of a
    ready = [message for message in sent if isinstance(message, ModelReady)]
    assert len({message.layout for message in ready if message.fingerprint != ready[-1].fingerprint}) == 2
    assert len({message.layout for message in ready if message.fingerprint == ready[-1].fingerprint}) == 1
    assert any(isinstance(event, Warned) and "--epsilon" in event.text for event in events)


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["sample", "peer"])
def test_measured_schema_is_rejected_with_option_to_declare_it(tmp_path: Path, unit: str) -> None:
    rows, scans = (
        create_dataset(table, tmp_path / "table")["train"],
        create_dataset(images, tmp_path / "images")["train"],
    )
    notes = create_dataset(text_folders, tmp_path / "notes")["train"]
    (tmp_path / "notes" / "loose.txt").write_text("the good day. " * 9)
    for builder, fix in (
        (LearnerBuilder(rows, options={"target": "ill"}), "--column"),
        (LearnerBuilder(load_data(rows, target="ill")), "--column"),
        (LearnerBuilder(create_dataset(npz, tmp_path / "npz")["train"]), "--classes"),
        (LearnerBuilder(create_dataset(text_column, tmp_path / "column")["train"]), "--classes"),
        (LearnerBuilder(load_data(scans)), "preparation="),
        (LearnerBuilder(notes), "predict="),
    ):
        with pytest.raises(RecipeError, match=fix):
            builder(NetworkRecipe(noise=1.0, dp_unit=unit, model="logistic"))


def test_extra_image_does_not_change_encoding_of_other_images(tmp_path: Path) -> None:
    encoded = []
    for extra in (False, True):
        builder = LearnerBuilder(create_dataset(images, tmp_path / str(extra), extra=extra)["train"])
        builder(NetworkRecipe(noise=1.0, model="logistic"))
        encoded.append({image.numpy().tobytes() for image in builder.loaded.train.inputs})
    assert len(encoded[0] ^ encoded[1]) <= 1


@pytest.mark.slow
def test_images_are_read_at_agreed_shape_without_resizing_twice(tmp_path: Path) -> None:
    folder, recipe = create_dataset(images, tmp_path / "a")["train"], NetworkRecipe(noise=1.0, model="logistic")
    declaring, other = (
        LearnerBuilder(folder, options={"preparation": image_preprocessing((1, 6, 6))}),
        LearnerBuilder(folder),
    )
    declaring.apply_schema(b"", privacy=recipe.privacy)
    other.apply_schema(declaring.local_schema.common, privacy=recipe.privacy)
    other(recipe)
    assert other.loaded.train.fingerprint() == load_data(folder).train.fingerprint()


@pytest.mark.slow
@pytest.mark.parametrize("factory", [npz, images, table])
def test_resumed_run_keeps_measured_schema(tmp_path: Path, factory: DatasetFactory) -> None:
    data = create_dataset(factory, tmp_path / "a", extra=True)["train"]
    before, resumed = (LearnerBuilder(data, options={"target": "ill" if factory is table else None}) for _ in range(2))
    before.apply_schema(b"")
    before(NetworkRecipe(model="logistic"))
    recipe = NetworkRecipe(noise=1.0, dp_unit="peer", model="logistic")
    resumed.apply_schema(before.local_schema.common, decided=True, privacy=recipe.privacy)
    resumed(recipe)
    assert (resumed.loaded.input_shape, resumed.loaded.outputs) == (before.loaded.input_shape, before.loaded.outputs)
