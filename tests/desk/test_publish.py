"""Tests for the "Your data" tab: browsing, previewing, publishing and serving datasets."""

import csv
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import p2pfl
from p2pfl.budget.ledger import limits
from p2pfl.desk.publishing.folders import browse
from p2pfl.desk.publishing.owner_nodes import ConnectedMemberTracker, OwnerNodes
from p2pfl.desk.publishing.preview import unique_dataset_name
from p2pfl.desk.publishing.similar_tables import find_similar_table
from p2pfl.desk.publishing.tab import FileChangeMonitor, PublishTab
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import UsageError
from p2pfl.events import Listening, PeerGone, PeerJoined
from p2pfl.grid.catalog.column_advice import analyze_table
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.catalog.published_datasets import get_published_dataset, read_published_datasets
from p2pfl.grid.catalog.schemas import ColumnSchema
from p2pfl.storage.keys.network_keys import create_network
from tests.support.messages import mentions
from tests.support.platforms import needs_fifos

LOOPBACK = "127.0.0.1"
DRAFT = {"target": "ill", "ranges": {"age": [0, 120]}, "ignore": ["patient_id", "name"], "policy": "research"}


@pytest.fixture
def patients(tmp_path: Path) -> Path:
    """A table of 200 rows with unique IDs and names, in which three rows have the rare class "unclear"."""
    path = tmp_path / "Patients 2024.csv"
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("patient_id", "name", "age", "smokes", "ill"))
        for row in range(200):
            ill = "unclear" if row in (5, 50, 150) else ("no", "yes")[row % 2]
            writer.writerow((9000 + 7 * row, f"Zoe{row} Miller", 20 + row % 60, row % 3 == 0, ill))
    return path


@pytest.fixture
def tab() -> Iterator[PublishTab]:
    publish_tab = PublishTab(ConsoleContext(interface=LOOPBACK))
    yield publish_tab
    publish_tab.close()


def test_browse_lists_only_publishable_entries(tmp_path: Path, patients: Path) -> None:
    for name in ("scans/cat/1.png", "scans/dog/1.png", ".hidden/a.csv", "letter.docx", "numbers.npz"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    listing = browse(str(tmp_path))
    assert [(entry["name"], entry["kind"]) for entry in listing["entries"]] == [
        ("scans", "folder"),
        ("numbers.npz", "arrays"),
        ("Patients 2024.csv", "table"),
    ]
    assert (listing["above"], listing["others"], listing["images"]) == (str(tmp_path.parent), 1, False)
    assert browse(str(tmp_path / "scans"))["images"]


def test_browse_accepts_pasted_paths_and_rejects_invalid_ones(patients: Path) -> None:
    for pasted in (str(patients), f' "{patients}" ', patients.as_uri()):
        assert browse(pasted) == {"file": str(patients)}
    for invalid, expected in (
        (patients.with_name("no.csv"), "Check the path"),
        (Path(__file__), "export a table"),
        ("~nobody-of-this-name/data.csv", "Check the path"),
        ("file://[data.csv", "Check the path"),
    ):
        with pytest.raises(UsageError, match=expected):
            browse(str(invalid))


@pytest.mark.slow
def test_read_applies_the_published_choices_to_a_new_export(tab: PublishTab, patients: Path) -> None:
    classes = ("no", "unclear", "yes")
    source = make_dataset_source(str(patients), target="ill", ignore=["patient_id", "name", "smokes"], classes=classes)
    publish_dataset("patients", source)
    export = patients.with_name("export.csv")
    export.write_bytes(patients.read_bytes())
    payload = {"data": str(export), "replaces": "patients"}
    published = tab.actions["read"](payload)["published"]
    assert ([*published["columns"]], published["classes"]) == (["age", "ill"], classes)
    export.write_text(patients.read_text().replace(",ill", ",outcome"))
    assert tab.actions["read"](payload)["published"]["classes"] == ()


@pytest.mark.slow
def test_read_suggests_name_target_and_columns(tab: PublishTab, patients: Path) -> None:
    publish_dataset("patients-2024", make_dataset_source("mnist10k"))
    preview = tab.actions["read"]({"data": str(patients)})
    assert (preview["name"], preview["rows"], preview["target"]) == ("patients-2024-2", 200, "ill")
    assert [column["name"] for column in preview["columns"] if column["proposed"]] == ["age", "smokes", "ill"]
    assert preview["already"] == []
    assert tab.actions["read"]({"data": "mnist10k"})["already"] == ["patients-2024"]


@pytest.mark.parametrize("name", ["Пациенты 2", "患者", "Größe"])
def test_name_never_loses_letters(tab: PublishTab, patients: Path, name: str) -> None:
    with pytest.raises(UsageError, match="letters a to z"):
        tab.actions["publish"]({"data": str(patients), "name": name, **DRAFT})
    assert (unique_dataset_name(name), unique_dataset_name("Étude 2")) == ("data", "etude-2")


@pytest.mark.slow
def test_console_publishes_same_dataset_as_command(tab: PublishTab, patients: Path) -> None:
    draft = {"data": str(patients), "name": "From the page", "classes": ["no", "unclear", "yes"], **DRAFT, "budget": 4}
    preview = tab.actions["preview"](draft)
    assert read_published_datasets() == {}
    assert dict(preview["told"])["  age"] == "a number from 0 to 120"
    assert tab.actions["publish"](draft) == {"name": "from-the-page", "notes": [], "trouble": ""}
    columns, ignore = {"age": (0.0, 120.0)}, ("patient_id", "name")
    classes = ("no", "unclear", "yes")
    source = make_dataset_source(str(patients), target="ill", columns=columns, ignore=ignore, classes=classes)
    publish_dataset("by-command", source, policy="research")
    by_command, by_console = get_published_dataset("by-command"), get_published_dataset("from-the-page")
    assert by_console.source == by_command.source
    assert (by_console.schema, by_console.policy) == (by_command.schema, by_command.policy)
    assert limits()[str(patients)].epsilon == 4


@pytest.mark.slow
def test_publishing_same_rows_again_reports_existing_budget(tab: PublishTab, patients: Path) -> None:
    draft = {"classes": ["no", "unclear", "yes"], **DRAFT}
    tab.actions["publish"]({"data": str(patients), "name": "first", **draft, "budget": 4})
    renamed = patients.rename(patients.with_name("renamed.csv"))
    (note, *_) = tab.actions["publish"]({"data": str(renamed), "name": "second", **draft})["notes"]
    assert mentions(note, "same rows", patients, "privacy budget")


@pytest.mark.slow
def test_similar_table_suggests_columns_but_never_identifying_ones(patients: Path) -> None:
    advice = analyze_table(patients).columns
    source = make_dataset_source(
        str(patients), target="smokes", columns={"ill": ("maybe", "no", "yes")}, ignore=["patient_id"]
    )
    card = publish_dataset("theirs", source).to_card("a" * 52, "north")
    names = ColumnSchema(name="name", kind="category", values=("Zoe1 Miller", "Zoe2 Miller"))
    columns = tuple(names if column.name == "name" else column for column in card.schema.columns)
    malicious_schema = msgspec.structs.replace(card.schema, shape=(6,), columns=columns)
    for schema in (card.schema, malicious_schema):
        similar = find_similar_table(advice, [msgspec.structs.replace(card, schema=schema)])
        assert similar is not None
        assert (similar["owner"], similar["target"], similar["columns"]) == ("north", "smokes", ["age", "ill"])
        assert similar["values"] == {"ill": ("maybe", "no", "yes")}
    assert find_similar_table(advice, []) is None


@pytest.mark.slow
def test_preview_asks_before_disclosing_rare_class(tab: PublishTab, patients: Path) -> None:
    preview = tab.actions["preview"]({"data": str(patients), "name": "patients", **DRAFT})
    assert preview == {"rare": ("unclear",), "classes": ("no", "unclear", "yes")}


@pytest.mark.slow
def test_changed_file_is_reported_until_it_is_read_again(tab: PublishTab, patients: Path) -> None:
    def wait_for(field: str) -> str:
        fresh_tab = PublishTab(ConsoleContext())
        while not (value := fresh_tab.state()["published"][0][field]):
            pass
        return str(value)

    publish_dataset(
        "patients", make_dataset_source(str(patients), target="smokes", ignore=["patient_id", "name", "ill"])
    )
    assert FileChangeMonitor()._check_files() == {"files": {"patients": (False, "")}}
    with patients.open("a") as file:
        file.write("1,Ann,44,True,no\n")
    wait_for("changed")
    tab.actions["again"]({"name": "patients"})
    assert FileChangeMonitor()._check_files() == {"files": {"patients": (False, "")}}
    patients.unlink()
    assert "cannot read" in wait_for("trouble")
    tab.actions["withdraw"]({"name": "patients"})
    assert read_published_datasets() == {}


@pytest.mark.slow
@needs_fifos
def test_slow_file_does_not_block_tab_state(tab: PublishTab, patients: Path) -> None:
    publish_dataset(
        "patients", make_dataset_source(str(patients), target="smokes", ignore=["patient_id", "name", "ill"])
    )
    patients.unlink()
    os.mkfifo(patients)  # reading a FIFO blocks until a writer opens it
    assert not tab.state()["published"][0]["changed"]
    with patients.open("w") as file:
        file.write("other rows")
    while not tab.state()["published"][0]["changed"]:
        pass


def test_member_tracker_lists_only_connected_members() -> None:
    tracker = ConnectedMemberTracker("lab")
    tracker(Listening(peer="me", name="north", seat="me", addresses=("192.168.1.5:7470",)))
    for name in ("south", "west"):
        tracker(PeerJoined(peer="me", other=name, name=name, seat=name))
    tracker(PeerGone(peer="me", other="west", name="west", reason="left"))
    assert (tracker.names, tracker.address) == (["south"], "192.168.1.5:7470")


@pytest.mark.exhaustive
def test_published_data_is_discoverable_while_owner_node_runs(patients: Path) -> None:
    create_network("lab")
    publish_dataset(
        "patients", make_dataset_source(str(patients), target="smokes", ignore=["patient_id", "name", "ill"])
    )
    install_errors = [UsageError("no manager")]

    def install(network: str) -> dict[str, str]:
        for error in install_errors:
            raise error
        return {"stop": f"systemctl stop {network}"}

    nodes = OwnerNodes(ConsoleContext(interface=LOOPBACK), install_service=install)
    try:
        assert [item["by"] for item in nodes.state()] == [""]
        nodes.start_if_single_network()
        nodes.start("lab")  # starting a running node has no effect
        address = nodes.state()[0]["address"]
        with p2pfl.connect("lab", name="scientist", interface=LOOPBACK, peers=(address,)) as network:
            assert [item.name for item in network.search("#patients", wait_s=20.0)] == ["patients"]
            (state,) = nodes.state()
            # the scientist runs on this machine, so it is not listed
            assert (state["by"], state["members"]) == ("page", [])
        with pytest.raises(UsageError, match="Join the network first"):
            nodes.start("other")
        with pytest.raises(UsageError, match="no manager"):
            nodes.install_service("lab")
        assert [item["by"] for item in nodes.state()] == ["page"]
        install_errors.clear()
        assert nodes.install_service("lab") == {"stop": "systemctl stop lab"}
        assert [item["by"] for item in nodes.state()] == ["service"]
    finally:
        nodes.close()
