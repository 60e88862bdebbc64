"""Tests that the messages of `p2pfl.gossip` name keywords instead of flags, while its events stay unchanged."""

import ast
import inspect
import re
import socket
from queue import SimpleQueue

import pytest

import p2pfl
from p2pfl import wording
from p2pfl.errors import NetworkError, UsageError
from p2pfl.events import Told
from p2pfl.live.monitors import wait_monitor
from p2pfl.recipe.settings import SETTINGS
from p2pfl.wording import for_loop, worded
from tests.support import sources
from tests.support.loops import TIMEOUT_S, Loops, Site, results, start
from tests.support.messages import line_mentions, naming

FLAG = re.compile(r"(?<![\w-])--[a-z{][a-z-]*")
SHELL_COMMAND = re.compile(r"p2pfl (?:doctor|network|peers|privacy|simulate|topology) .*?(?:[.,;] |'|  |$)")
USED_BY_LOOPS = (
    *("averaging/", "budget/", "extensions/agreement/", "graphs/", "live/", "loop/", "network/", "page/server.py"),
    *("protocol/", "reasons.py", "recipe/checks.py", "recipe/from_settings.py", "recipe/protocol_rules.py"),
    *("extensions/loops/", "privacy/aggregation/", "recipe/topology", "specs/", "storage/keys/", "trust/", "vectors/"),
)
EXEMPT_FLAGS = {  # by module, the flags that need no wording for a loop
    # A loop has no checkpoint, no model file and no differential privacy.
    "budget/gate.py": "--epsilon",
    "extensions/agreement/outcome.py": "--resume",
    "extensions/agreement/runs/resumption.py": "--min-peers --no-common-model --resume --rounds",
    "live/driver/learner_setup.py": "--dp-unit --out --resume --steps",
    "live/peer_arguments.py": "--out --resume",
    "live/state/peer_files.py": "--name --network --out --resume --rounds --run --{",
    "live/state/releases.py": "--epsilon --init",
    "storage/keys/identities.py": "--identity --resume",
    # A loop refuses these settings, and p2pfl does not see its data.
    "graphs/sample_weighting.py": "--algorithm --mixing --weighting",
    "protocol/peer/lifecycle.py": "--algorithm",
    "protocol/peer/run_starter.py": "--data --part",
    "protocol/starting/lobby.py": "--epsilon --model --noise",
    "recipe/from_settings.py": "--epochs --steps",
    # Simulations, statistics, the relay, orders to a held run, and the firewall's own command
    "averaging/attacks/selection.py": "--attackers",
    "averaging/mixing/divergence.py": "--model",
    "budget/queried_groups.py": "--min-peers",
    "live/peer.py": "--hold",
    "live/statistics/peer_query.py": "--min-peers",
    "live/statistics/secure_sum.py": "--min-peers",
    "network/addresses/port_probe.py": "--add-port --permanent",
    "reasons.py": "--help --max-mb --round",
}


def loop_texts(node):
    """Yield the string literals that a loop could show, with {} for each inserted value."""
    children = ast.iter_child_nodes(node)
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return
        case ast.Call(func=ast.Name(id="worded")):
            children = node.keywords
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in parts)
            children = [part for part in parts if not isinstance(part, ast.Constant)]
    for child in children:
        yield from loop_texts(child)


def flags_in(tree):
    return " ".join(sorted({flag for text in loop_texts(tree) for flag in FLAG.findall(SHELL_COMMAND.sub("", text))}))


def loop_modules():
    return {path: tree for path, tree in sources.modules().items() if path.startswith(USED_BY_LOOPS)}


@pytest.mark.slow
def test_every_flag_has_a_wording_for_loops():
    """If this fails, pass the phrase through `worded`. Exempt a flag only if no loop can show its message."""
    assert {path: flags for path, tree in loop_modules().items() if (flags := flags_in(tree))} == EXEMPT_FLAGS


@pytest.mark.parametrize(
    ("source", "flags"),
    [
        ('warn(f"{name} is slow. Raise --wait.")', "--wait"),
        ('worded("Raise --wait.", in_loop="Raise `wait_s`.")', ""),
        ('worded("Raise --wait.", in_loop="Add --run.")', "--run"),
        ("warn(\"Run 'p2pfl doctor --peer A:1', or check --run.\")", "--run"),
    ],
)
def test_flag_without_wording_is_detected(source, flags):
    assert flags_in(ast.parse(source)) == flags


@pytest.mark.slow
def test_wordings_name_existing_keywords():
    nodes = [node for tree in loop_modules().values() for node in sources.nodes(tree)]
    wordings = [node for node in nodes if isinstance(node, ast.keyword) and node.arg == "in_loop"]
    text = " ".join(text for node in wordings for text in loop_texts(node))
    named = set(re.findall(r"[ `](\w+)[`=]", text))
    assert "run_name" in named
    assert named <= {*SETTINGS, *inspect.signature(p2pfl.Peer).parameters, *inspect.signature(p2pfl.gossip).parameters}


def test_only_declared_phrases_are_reworded_also_when_nested(monkeypatch):
    monkeypatch.setattr(wording, "_LOOP_WORDINGS", {})
    assert worded("Add --a.", in_loop="Pass a=1.") == "Add --a."
    worded("Add --a or --b.", in_loop="Pass b=2.")
    assert for_loop("failed (Add --a). Add --a or --b. Run ls --a.") == "failed (Pass a=1). Pass b=2. Run ls --a."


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
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(NetworkError, match=f"`{keyword}`"):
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
def test_outcome_without_common_model_names_the_keyword():
    loops = Loops(common_model=False)
    peers = results(start(loops.train, Site(0), 2), start(loops.train, Site(1), 6))
    text = peers[0].result.common_model["text"]
    assert "common_model=False" in text
    assert "--" not in text


@pytest.mark.slow
def test_missing_common_model_does_not_advise_resuming():
    loops = Loops(result_wait_s=0)
    for peer in results(start(loops.train, Site(0), 2), start(loops.train, Site(1), 2)):
        assert not peer.result.common_model["agreed"]
        assert "resume" not in peer.result.common_model["text"]
