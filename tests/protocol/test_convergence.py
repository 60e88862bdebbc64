"""Tests that peers stop together when their combined validation loss no longer improves, in virtual time."""

import msgspec
import pytest

from p2pfl.protocol.loss_reports import VALIDATION_LOSS, LossReport, decode_report
from p2pfl.protocol.messages import Extension
from tests.support.virtual import VirtualNetwork, network

PATIENCE, MAXIMUM = 3, 20


def converging(peers=4, rounds=MAXIMUM, **settings) -> VirtualNetwork:
    """Create peers whose own losses are lowest in rounds 2 or 6, and whose combined loss is lowest in round 4."""
    net = network(peers, lambda rng: rng.uniform(0.01, 0.3), rounds=rounds, stop_after=PATIENCE, **settings)
    for index, node in enumerate(net.nodes):
        node.validation_loss = lambda round, lowest=(2, 6)[index % 2]: 1.0 + (round - lowest) ** 2
    return net


def endings(nodes) -> set[tuple[int, int]]:
    assert all(node.done is not None and not node.done.error for node in nodes)
    return {(node.done.round, node.stopping.rule.best_round) for node in nodes}


def is_report(message) -> bool:
    return isinstance(message, Extension) and message.kind == VALIDATION_LOSS


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "settings",
    [{"topology": "complete"}, {"peers": 6}, {"overlap": True}, {"topology": "complete", "secure": True}],
    ids=["complete", "ring", "overlap", "secure"],
)
def test_peers_stop_in_the_same_round_and_keep_the_same_best_round(settings) -> None:
    net = converging(**settings)
    net[0].train_s = lambda round: 1.8
    net.run()
    assert endings(net.nodes) == {(9, 4)}  # rounds 5 to 7 are worse, which is known when round 8 ends
    assert all(node.stopping.rule.best_model is node.saves[5] for node in net.nodes)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("rounds", "best"), [(1, 0), (5, 4), (6, 4)])
def test_last_round_is_compared_too(rounds, best) -> None:
    net = converging(peers=6, rounds=rounds)
    net.run()
    assert endings(net.nodes) == {(rounds, best)}
    assert not any(node.stopping.rule.has_converged for node in net.nodes)


@pytest.mark.slow
def test_final_exchange_of_overlap_leaves_no_round_unscored() -> None:
    net = converging(peers=2, rounds=3, overlap=True)
    net.run()
    assert [(node.stopping.rule.next_round, node.stopping.rule.gaps) for node in net.nodes] == [(4, ())] * 2


@pytest.mark.system
def test_secure_reports_reveal_no_single_loss() -> None:
    net, reports = converging(topology="complete", secure=True), []

    def record(sender, receiver, message):
        if is_report(message) and receiver is net[0]:
            reports.append(decode_report(message.body))
        return message

    net.links.alter.append(record)
    net.run()
    assert len(reports) == 3 * 8 == len({report.loss for report in reports})  # two senders have equal losses
    assert all(report.senders == 4 and int.from_bytes(report.loss) > 1 << 100 for report in reports)


def test_secure_peers_report_no_loss_while_too_few_others_would_hide_it() -> None:
    net, reports = converging(topology="complete", secure=True), []
    net.links.alter.append(lambda _, __, message: reports.append(message) or message)
    net.run_to_round(1)
    net.stop(net[3])
    net.run()
    late = [report for message in filter(is_report, reports) if (report := decode_report(message.body)).round > 2]
    assert late
    assert not any(report.loss for report in late)
    assert [net[index].stopping.rule.best_round for index in (0, 2)] == [2, 2]  # their own lowest loss


@pytest.mark.system
def test_secure_sum_is_unreadable_if_a_member_has_no_loss() -> None:
    net = converging(topology="complete", secure=True)
    net[3].validation_loss = lambda round: None if round == 1 else 1.0 + (round - 6) ** 2
    net.run()
    assert endings(net.nodes) == {(9, 4)}


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["leave", "crash"])
def test_losing_a_peer_is_not_mistaken_for_an_improvement(fault) -> None:
    net = converging(topology="complete")
    net.run_to_round(6)
    net.stop(net[0]) if fault == "leave" else net.kill(net[0], silent=True)
    net.run()
    assert endings(net.nodes[1:]) == {(9, 4)}  # the sum without that peer is lower in round 6


@pytest.mark.system
def test_late_joiner_stops_soon_after_the_others() -> None:
    net = converging(topology="complete")
    net.run_to_round(4)
    late = net.add(4, at=net.now, validation_loss=lambda round: 1.0)
    net.run()
    assert endings(net.nodes[:4]) == {(9, 4)}
    assert late.rounds()
    assert late.done.round <= 11


@pytest.mark.exhaustive
@pytest.mark.parametrize("round", [7, 8])
def test_peer_that_arrives_too_late_is_told_so_and_delays_nobody(round) -> None:
    net = converging(topology="complete")
    net.run_to_round(round)
    late, arrival = net.add(4, at=net.now), net.now
    net.run(when=lambda: all(node.done for node in net.nodes))
    assert "ended before" in late.done.error
    assert net.now - arrival < 10


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("lie", "robust", "expected"),
    [
        (lambda round: 1e9 / (round + 1), False, (MAXIMUM, MAXIMUM - 1)),
        (lambda round: 1e9 * round, False, (PATIENCE + 2, 0)),
        (lambda round: 1e9 / (round + 1), True, (9, 4)),
        (lambda round: 1e9 * round, True, (9, 4)),
    ],
    ids=["better", "worse", "better-robust", "worse-robust"],
)
def test_false_losses_cannot_push_the_run_beyond_its_limits(lie, robust, expected) -> None:
    net = converging(topology="complete", robust=robust)
    for node in net.nodes:
        node.validation_loss = lambda round: 1.0 + (round - 4) ** 2
    net[3].validation_loss = lie
    net.run()
    assert endings(net.nodes[:3]) == {expected}


@pytest.mark.exhaustive
def test_peer_that_never_reports_costs_one_deadline() -> None:
    durations = []
    for is_silent in (False, True):
        net = converging(topology="complete")
        for node in net.nodes:
            node.validation_loss = lambda round: 1.0 + (round - 4) ** 2
        far_ahead = Extension(VALIDATION_LOSS, msgspec.msgpack.encode(LossReport(1 << 30)))
        if is_silent:
            net.links.alter.append(
                lambda sender, _, message, net=net, far_ahead=far_ahead: (
                    far_ahead if is_report(message) and sender is net[3] else message
                )
            )
        net.run(when=lambda net=net: all(node.core.state in ("finished", "left") for node in net.nodes[:3]))
        durations.append(net.now)
        assert {node.stopping.rule.best_round for node in net.nodes[:3]} == {4}
    assert durations[1] - durations[0] < 10
