"""Tests that the viewer token opens only read-only routes, which reveal nothing about the machine."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from aiohttp import web

from p2pfl.errors import DataError
from p2pfl.page import server
from p2pfl.page.guard import launch_url, to_viewer_url
from p2pfl.page.machine import MachineSite
from p2pfl.page.runs.event_feed import EventFeed
from p2pfl.page.runs.folder_feed import load_snapshot
from p2pfl.page.runs.run_view import RunView, RunViewUpdate
from p2pfl.page.server import SingleRunSite, serve_page
from p2pfl.page.viewer import sweep_for_viewer, update_for_viewer
from p2pfl.recipe import relative_paths
from p2pfl.storage.open_pages import OpenPage, register_page
from tests.support.page_client import EventStreamClient, open_request, send_request
from tests.support.page_runs import write_run


class RecordingDesk:
    def __init__(self) -> None:
        self.calls: list[str] = []

    def overview(self) -> Mapping[str, Any]:
        self.calls.append("overview")
        return {}

    def state(self) -> Mapping[str, Any]:
        self.calls.append("state")
        return {}

    def act(self, part: str, action: str, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        self.calls.append("act")
        return {}


def status_of(address: str, path: str, method: str) -> int:
    connection, response = open_request(address.removesuffix("/"), path, method, b"{}" if method == "POST" else None)
    with closing(connection), closing(response):
        return response.status


def test_viewer_token_opens_only_allowed_routes(monkeypatch: pytest.MonkeyPatch) -> None:
    routes: list[web.AbstractRoute] = []

    async def added_later(request: web.Request) -> web.Response:
        return web.Response()

    class Runner(server.WebRunner):
        def __init__(self, app: web.Application, **options: Any) -> None:
            app.router.add_get("/{token}/added-later", added_later)
            routes.extend(app.router.routes())
            super().__init__(app, **options)

    class Site(SingleRunSite):
        def sweep(self, id: str) -> Mapping[str, Any]:
            return {"runs": []}

        async def infer(self, run: str, question: Mapping[str, Any]) -> Mapping[str, Any]:
            return {}

    monkeypatch.setattr(server, "WebRunner", Runner)
    desk, view = RecordingDesk(), RunView("x")
    view.orders = {"x": lambda: desk.calls.append("order")}
    with serve_page(Site(view), desk=desk) as owner:
        patterns = [(route.method, route.resource.canonical.removeprefix("/{token}")) for route in routes]
        requests = [(method, re.sub(r"{\w+}", "x", path.replace("{file}", "app.js"))) for method, path in patterns]
        statuses = {(method, path): status_of(to_viewer_url(owner), path, method) for method, path in requests}
        assert (desk.calls, view.is_closed) == ([], False)
        assert all(status_of(owner, path, method) < 400 for method, path in requests)
    assert {request: status for request, status in statuses.items() if status != 403} == {
        ("GET", ""): 308,
        ("HEAD", ""): 308,
        ("GET", "/"): 200,
        ("HEAD", "/"): 200,
        ("GET", "/app.js"): 200,
        ("HEAD", "/app.js"): 200,
        ("GET", "/home"): 200,
        ("GET", "/runs/x"): 200,
        ("GET", "/sweeps/x"): 200,
    }
    assert statuses["GET", "/added-later"] == 403


def test_redirects_do_not_reveal_owner_token() -> None:
    with serve_page(SingleRunSite(RunView("x"))) as owner:
        viewer = to_viewer_url(owner)
        connection, response = open_request(viewer.removesuffix("/"))
        connection.close()
        assert response.headers["Location"] == urlsplit(viewer).path
        assert send_request(launch_url(viewer))[0] == 404
        assert send_request(viewer, "app.js")[0] == 200
        assert (
            send_request(launch_url(owner))[0] == 303
        )  # the viewer has not consumed the owner's single-use launch URL


def test_read_only_server_yields_viewer_url() -> None:
    with serve_page(SingleRunSite(RunView("x")), desk=RecordingDesk(), read_only=True) as address:
        assert send_request(address)[0] == 200
        assert send_request(address, "desk/x/x", "POST", b"{}")[0] == 403
        assert (
            send_request(f"http://{urlsplit(address).netloc}//desk/x/x", "", "POST", b"{}")[0] == 404
        )  # an empty token


def test_viewers_cannot_use_streams_reserved_for_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_MAX_STREAMS", server._RESERVED_OWNER_STREAMS + 1)
    with serve_page(SingleRunSite(RunView("x"))) as owner, closing(EventStreamClient(to_viewer_url(owner), "home")):
        assert status_of(to_viewer_url(owner), "/home", "GET") == 503
        assert status_of(owner, "/home", "GET") == 200


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineSite]:
    """A site with a run, a sweep and a running peer, all of which contain the word "secret" in private fields."""
    runs = tmp_path / "secret" / "runs"
    write_run(runs / "first", "alice")
    (runs / "first" / "recipe.toml").write_text('data = "/srv/secret/patients.csv"\nrounds = 1\n')
    (runs / "first" / "summary.json").write_text("damaged")
    write_run(runs / "swept" / "ring-0123456789", "bob")
    (runs / "swept" / "results.csv").write_text("folder,error\nring-0123456789,cell 'secret' is no number\n")
    peer = OpenPage(address="http://127.0.0.1:1/secret/", kind="owner", network="secret")
    with register_page(peer), closing(MachineSite([runs])) as machine:
        yield machine


def test_viewer_streams_omit_paths_errors_and_other_pages(machine: MachineSite) -> None:
    def first_message(address: str, path: str) -> dict[str, Any]:
        with closing(EventStreamClient(address, path)) as stream:
            return stream.data()

    home = machine.home()
    paths = ("home", f"runs/{home['runs'][0]['id']}", f"sweeps/{home['sweeps'][0]['id']}")
    unsubscribe = machine.run(home["runs"][0]["id"]).subscribe(lambda: None)
    machine.refresh()  # so that the first message is complete
    unsubscribe()
    with serve_page(machine) as owner:
        assert all("secret" in json.dumps(first_message(owner, path)) for path in paths)
        listing, run, sweep = (first_message(to_viewer_url(owner), path) for path in paths)
    assert "secret" not in json.dumps([listing, run, sweep])
    assert (listing["runs"][0]["title"], listing["runs"][0]["accuracy"]) == ("alice", 0.5)
    assert (run["run"]["settings"]["data"], run["cells"]["accuracy"]) == ("patients.csv", [0.5])
    assert sweep["runs"][0]["error"] == "failed"


def test_viewer_update_omits_warnings_and_unlisted_fields() -> None:
    view = RunView("x", title="ring", added_later=1)
    view.update_peer(0, name="ann", added_later=1)
    view.add_notice("round 1 begins", 0.0)
    view.add_notice("column 'name' has the value 'Smith'", 0.0, warning=True)
    update = update_for_viewer(view.changes_since()[0], view.run_metadata())
    assert (update.run, update.peers) == ({"id": "x", "title": "ring", "viewer": True}, {0: {"name": "ann"}})
    assert [notice.text for notice in update.notices] == ["round 1 begins"]


def test_viewer_update_omits_failure_reasons() -> None:
    view = RunView("x", headline="The demo has ended: cell 'secret' is no number", has_failed=True)
    EventFeed(view, names=["ann"]).mark_died("ann", "cell 'secret' is no number")
    update = update_for_viewer(view.changes_since()[0], view.run_metadata())
    assert update.peers[0]["state"] == "died"
    assert "secret" not in repr(update)


def test_sweep_label_is_rebuilt_without_directories() -> None:
    run = {"label": "data /srv/secret", "settings": {"data": "/srv/secret/rows.csv"}}
    assert sweep_for_viewer({"runs": [run]})["runs"][0]["label"] == "data rows.csv"


def test_viewer_response_omits_error_message() -> None:
    class Damaged(SingleRunSite):
        def run(self, id: str) -> RunView:
            raise DataError("/srv/secret holds no run")

    with serve_page(Damaged(RunView("x"))) as owner:
        status, text = send_request(to_viewer_url(owner), "runs/x")
    assert (status, b"secret" in text) == (404, False)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("/home/ann/My Data/ward 3/patients.csv", "patients.csv"),
        ("~/data/images/", "images/"),
        ("../private/reviews.csv:text=review", "reviews.csv:text=review"),
        ("2024/03/rows.csv", "rows.csv"),
        ("C:\\Users\\ann\\rows.csv", "rows.csv"),
        ("/srv/study/model.py:build", "model.py:build"),
        ("notes.txt:vocabulary=/srv/words.txt", "notes.txt:vocabulary=words.txt"),
        ("/home/ann/Smith, John HIV/visits/t.csv", "t.csv"),
        ("/srv/a.csv:text=dose mg/dl,vocabulary=/srv/Smith, J/w.txt", "a.csv:text=dose mg/dl,vocabulary=w.txt"),
        ("cycle:files=/srv/a.json+/srv/b.json", "cycle:files=a.json+b.json"),
        ("quadratic:file=/srv/f.npz", "quadratic:file=f.npz"),
        ("/srv/mine.py:load:root=/srv/ward 3/scans,size=2", "mine.py:load:root=scans,size=2"),
        ("graph:edges=0-1/0-2,of=3", "graph:edges=0-1/0-2,of=3"),
        ("random-regular:degree=3", "random-regular:degree=3"),
    ],
)
def test_directories_are_stripped_from_paths(text: str, expected: str) -> None:
    view = RunView("x", title=f"Demo: 2 peers learn {text}", settings={"data": text, "model": [text]})
    run = update_for_viewer(view.changes_since()[0], view.run_metadata()).run
    assert (run["title"], run["settings"]) == (
        f"Demo: 2 peers learn {expected}",
        {"data": expected, "model": [expected]},
    )


def test_directories_are_stripped_from_all_path_settings() -> None:
    settings = {**dict.fromkeys(relative_paths.PATH_SETTINGS, "/srv/a.py:f"), "metrics": "/srv/a.py:f,/srv/b.py:g"}
    filtered = update_for_viewer(RunViewUpdate(run={"settings": settings}), {}).run["settings"]
    assert filtered == {**dict.fromkeys(settings, "a.py:f"), "metrics": "a.py:f,b.py:g"}


@pytest.mark.parametrize("text", ["HIV+/HIV-", "glucose (mg/dl) of 3/4 rows", "ann/lab has found bob/lab"])
def test_non_path_text_with_slashes_is_unchanged(text: str) -> None:
    metadata = {"title": text, "headline": text, "settings": {"classes": text, "target": text, "fold": "2/5"}}
    view = RunView("x", **metadata)
    view.update_peer(0, name=text)
    view.add_notice(text, 0.0)
    update = update_for_viewer(view.changes_since()[0], view.run_metadata())
    assert update.run == {"id": "x", "viewer": True, **metadata}
    assert (update.peers[0]["name"], update.notices[0].text) == (text, text)


def test_run_title_omits_directory_of_topology_file(tmp_path: Path) -> None:
    write_run(tmp_path / "run", "alice")
    (tmp_path / "run" / "rounds.csv").write_text("round\n")
    (tmp_path / "run" / "recipe.toml").write_text(f'peers = 2\ntopology = "/srv/{"secret " * 40}/net.json"\n')
    update = load_snapshot(tmp_path / "run")
    filtered = update_for_viewer(update, update.run).run
    assert (filtered["title"], filtered["topology"]) == ("2 simulated peers on net.json", "net.json")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "settings", "is_shown"),
    [
        ("peer", {"epsilon": 1.0}, False),
        ("peer", {"epsilon": 0.0, "noise": 1.1}, False),
        ("peer", {}, False),
        ("peer", {"epsilon": 0.0}, True),
        ("demo", {"epsilon": 1.0}, True),
    ],
)
def test_differential_privacy_hides_exact_training_statistics(
    kind: str, settings: dict[str, float], is_shown: bool
) -> None:
    view = RunView("x", kind=kind, settings=settings)
    with serve_page(SingleRunSite(view)) as owner, closing(EventStreamClient(to_viewer_url(owner), "runs/x")) as stream:
        stream.data()  # later updates do not repeat the settings
        view.set_class_counts(0, {"rare": 1})
        assert ("classes" in stream.data()["peers"]["0"]) == is_shown
        view.add_row(round=0, peer=0, accuracy=0.5, train_loss=0.1)
        cells = stream.data()["cells"]
    assert ("train_loss" in cells, cells["accuracy"]) == (is_shown, [0.5])


def test_viewer_update_omits_unlisted_columns() -> None:
    assert update_for_viewer(RunViewUpdate(cells={"round": [0], "added_later": [1]}), {}).cells == {"round": [0]}
