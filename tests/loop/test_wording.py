"""Tests that the messages of `p2pfl.gossip` name keywords instead of flags, while its events stay unchanged."""

import socket
from queue import SimpleQueue

import pytest

from p2pfl.errors import NetworkError, UsageError
from p2pfl.events import Told
from p2pfl.live.monitors import wait_monitor
from tests.support.loops import TIMEOUT_S, Loops, Site, results, start
from tests.support.messages import line_mentions, naming


@pytest.mark.parametrize(
    ("options", "keyword"),
    [
        ({"wait_s": 0.01}, "peers="),
        ({"algorithm": "choco"}, "compressor="),
        ({"announce": ["a:b"]}, "`announce`"),
        ({"page": "a:b"}, "page"),
        ({"secure": True, "insecure": True, "wait_s": TIMEOUT_S}, "insecure=True"),
    ],
)
def test_error_names_a_keyword(options, keyword):
    with pytest.raises((NetworkError, UsageError), match=naming(keyword)) as raised:
        Loops().train(Site(0), 1, **options)
    assert "--" not in str(raised.value)


@pytest.mark.parametrize("keyword", ["page", "port"])
def test_used_port_names_its_keyword(keyword):
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(NetworkError, match=f"{keyword}[`=]"):
        Loops().train(Site(0), 1, **{keyword: server.getsockname()[1]})


@pytest.mark.slow
def test_lone_loop_explains_its_wait_and_leaves_the_event_unchanged(monkeypatch, capsys):
    monkeypatch.setattr(wait_monitor, "_POLL_INTERVAL_S", 0.001)
    loops = Loops()
    events = SimpleQueue()
    sinks = (*loops.options("site-0")["sinks"], events.put)
    first = start(loops.train, Site(0), 1, progress=True, page=0, sinks=sinks)
    while not isinstance(event := events.get(timeout=TIMEOUT_S), Told):
        pass
    results(first, start(loops.train, Site(1), 1))
    output = capsys.readouterr().err
    assert line_mentions(output, "1 more peer", "peers=")
    assert "--" not in output
    assert "--peer" in event.text


@pytest.mark.slow
def test_outcome_without_common_model_names_the_round_and_no_flag():
    loops = Loops(common_model=False)
    peers = results(start(loops.train, Site(0), 2), start(loops.train, Site(1), 6))
    text = peers[0].result.common_model["text"]
    assert "from round 1" in text
    assert "--" not in text


@pytest.mark.slow
def test_missing_common_model_does_not_advise_resuming():
    loops = Loops(result_wait_s=0)
    for peer in results(start(loops.train, Site(0), 2), start(loops.train, Site(1), 2)):
        assert not peer.result.common_model["agreed"]
        assert "resume" not in peer.result.common_model["text"]
