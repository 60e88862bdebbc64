"""Plays random sequences of runs, simulations, proposals, relay averages and restored ledgers against the true cost.

    python -m tests.support.weight_histories 0 1000
    python -m tests.support.weight_histories 0 100 --without-provenance

Three sites have real ledgers, logs, gates, requests and model files, and pass real provenance messages without a
network. In place of training, weights are the set of the rounds that have influenced them.
"""

import io
import math
import os
import random
import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import redirect_stdout
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import numpy as np
import torch
import typer
from safetensors.torch import save_file

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import EPSILON, Ledger, Limit, set_limit
from p2pfl.budget.model_cost import record_simulation
from p2pfl.budget.model_files import describe_average, resolve_model_source, save_model_source
from p2pfl.budget.refusals import model_refusal_reason
from p2pfl.cli.grid.log import command as log_command
from p2pfl.cli.privacy.ledger import rebuild
from p2pfl.errors import BudgetError, UsageError
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.queue import RequestQueue
from p2pfl.grid.policy.review import will_lack_epsilon
from p2pfl.grid.policy.terms import GraphSummary
from p2pfl.learning.training.earlier_model import EarlierModel
from p2pfl.live.final_model import record_model_source
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.releases import adopt_earlier_model, open_release_gate
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance, ProvenanceTracker
from p2pfl.protocol.peer.provenance_exchange import ProvenanceExchange
from p2pfl.relay.messages import RelayGroup
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata, save_model
from p2pfl.trust.network_key import KEY_BYTES, NetworkKey
from p2pfl.vectors.layout import ModelLayout
from tests.support import proposals

SITES = ("north", "south", "west")
DELTA = 1e-5
LAYOUT = ModelLayout((("weight", (1,)),), "float32")
GROUP = RelayGroup(NetworkKey("lab", bytes(KEY_BYTES)))
SAMPLES = 100
POLICY = 'recipes = ["train"]\nwho = ["members"]\nnoise = false\n'
FAULTS = {
    "too low",
    "passes the budget",
    "needlessly withheld",
    "needlessly refused",
    "released past the budget",
    "lost entry accepted",
    "false alarm",
    "refused after approval",
    "no epsilon without notice",
}


@dataclass(frozen=True, eq=False)
class Round:
    data: str
    noise: float
    is_simulated: bool = False


@dataclass(frozen=True)
class Prepared:
    round: int = 0
    ledger: object = None


@dataclass(frozen=True)
class SavedFile:
    path: Path
    site: str
    data: str
    rounds: frozenset[Round]
    run: str = ""  # empty for an average
    noise: float = 0.0


@dataclass
class Member:
    site: str
    config: SimpleNamespace
    gate: ReleaseGate
    exchange: ProvenanceExchange
    rounds: frozenset[Round]
    approved: ApprovedRun | None = None


def true_epsilon(rounds, data):
    """Compose Gaussian mechanisms by their Rényi divergence, and convert it at the best order."""
    noises = [each.noise for each in rounds if each.data == data]
    if 0 in noises:
        return math.inf
    orders = np.geomspace(1.01, 2000, 2000)
    divergence = orders * sum(0.5 / noise**2 for noise in noises)
    return float(np.min(divergence + np.log1p(-1 / orders) - np.log(DELTA * orders) / (orders - 1)))


def without_record(rounds):
    """Return the rounds that an epsilon must cover in weights that have lost their provenance.

    Such an epsilon states that it excludes the initial weights. It still covers live runs, but no simulation.
    """
    return frozenset(each for each in rounds if not each.is_simulated)


def ignore(text):
    pass


class History:
    def __init__(self, seed, folder, has_provenance):
        self.random = random.Random(seed)
        self.folder = folder
        self.has_provenance = has_provenance
        self.files = []
        self.numbers = count()
        self.outcomes = Counter()
        self.released = set()  # all private rounds
        self.most_entries = defaultdict(int)  # of each site's ledger, since its last rebuild
        self.damaged_sites = set()
        self.limits = {}
        for site in SITES:
            if self.random.random() < 0.3:
                self.visit(site)
                self.limits[f"{site} patients"] = self.random.choice([1.5, 3.0])
                set_limit(f"{site} patients", Limit(self.limits[f"{site} patients"]))

    def visit(self, site):
        os.environ["P2PFL_HOME"] = str(self.folder / site)

    def save(self, metadata):
        number = next(self.numbers)
        path = self.folder / f"{number}.safetensors"
        save_model(path, torch.tensor([float(number)]), LAYOUT, metadata)
        return path

    def open_gate(self, site, data, run, noise, *, checkpoint=None, init=None, approved=None):
        """Return a member as a peer sets it up, or raise `UsageError`."""
        config = SimpleNamespace(
            name=site,
            earlier=EarlierModel.read(checkpoint, init),
            checkpoint=SimpleNamespace(settings={}) if checkpoint else None,
            pretrained=init is not None,
            output=SimpleNamespace(facts=partial(ModelMetadata, data=data), files=None),
            connection=SimpleNamespace(network="lab"),
            release=SimpleNamespace(dataset=data, run_name=run, gate=approved),
        )
        settings = PrivacySettings(0.0, DELTA, 1.0, noise, "sample")
        learner = SimpleNamespace(plan=PrivacyPlan(settings, noise, rate=1.0, steps=1, rounds=2, units=SAMPLES))
        tracker = ProvenanceTracker()
        if approved:
            tracker.is_fresh = approved.has_fresh_weights
            tracker.adopt(UNKNOWN_ORIGIN)
        access = SimpleNamespace(peer=site, encrypted=True)
        _, gate = open_release_gate(config, access, Prepared(), learner, tuple, ignore, tracker)
        exchange = ProvenanceExchange(gate.provenance if self.has_provenance else None)
        return Member(site, config, gate, exchange, frozenset(), approved)

    def draw_dataset(self, site):
        return self.random.choice([f"{site} patients"] * 4 + [f"{site} visitors"])

    def draw_file(self):
        return self.random.choice(self.files) if self.files and self.random.random() < 0.5 else None

    def start(self, site, noise):
        """Start a member from new weights, any site's file, a plain `state_dict`, or one of its own runs."""
        self.visit(site)
        data, run, file = self.draw_dataset(site), f"run-{next(self.numbers)}", self.draw_file()
        path, rounds = (file.path, file.rounds) if file else (None, frozenset())
        checkpoint = None
        if file and file.run and (file.site, file.noise) == (site, noise):
            run, data, checkpoint = file.run, file.data, path
        elif file and self.random.random() < 0.25:
            path, rounds = self.folder / f"{run}.safetensors", without_record(rounds)
            save_file({"weight": torch.zeros(1)}, path)
        try:
            member = self.open_gate(site, data, run, noise, checkpoint=checkpoint, init=path)
        except UsageError:
            self.outcomes["run refused"] += 1
            return None
        if file and not checkpoint:
            adopt_earlier_model(member.config, member.gate, ignore)
            self.check_sent_weights(site, rounds)
        member.rounds = rounds
        return member

    def check_sent_weights(self, site, rounds):
        if any(not each.noise and each.data.startswith(site) and each.data in self.limits for each in rounds):
            self.outcomes["released past the budget"] += 1

    def train_round(self, member, number, noise, recipients):
        """Train and release a round, and return whether the gate allows it."""
        self.visit(member.site)
        if member.gate.refusal():
            self.outcomes["refused after approval" if member.approved else "run stopped"] += 1
            return False
        if member.approved:
            applied = LoopSettings(samples=SAMPLES, batch=SAMPLES, noise=noise, clip=1.0, lr=0.1)
            member.approved.prepare_release(number, torch.zeros(1), torch.ones(1), applied)
        member.gate.record(number, 1, recipients)
        round = Round(member.gate.source.data, noise)
        member.rounds |= {round}
        if noise:
            self.released.add(round)
            is_over_budget = true_epsilon(self.released, round.data) > 1.001 * self.limits.get(round.data, EPSILON)
        else:
            is_over_budget = round.data in self.limits
        if is_over_budget:
            self.outcomes["released past the budget"] += 1
        return True

    def send(self, sender, receiver, *, is_earlier_release):
        for message in [] if is_earlier_release else sender.exchange.pending_updates(receiver.site):
            receiver.exchange.on_update(sender.site, message.body)
        receiver.exchange.on_offer(sender.site)
        receiver.rounds |= without_record(sender.rounds) if is_earlier_release else sender.rounds

    def train(self, rounds, noise):
        """Train the members of each round on a directed ring with lost models, and return their files."""
        earlier_release = self.random.choice(SITES) if self.random.random() < 0.15 else None
        for number, present in enumerate(rounds):
            for sender, receiver in zip(present, present[1:] + present[:1], strict=True):
                recipients = [] if receiver is sender else [receiver.site]
                if self.train_round(sender, number, noise, recipients) and recipients and self.random.random() < 0.9:
                    self.send(sender, receiver, is_earlier_release=sender.site == earlier_release)
        files = []
        for member in rounds[-1]:
            self.visit(member.site)
            if self.random.random() < 0.8:  # otherwise, the log stays as after a crash
                member.gate.close()
            path = self.save(PeerConfig.model_metadata(member.config, len(rounds), None, member.gate))
            record_model_source(member, path)
            source = member.gate.source
            run = "" if member.approved else source.run
            files.append(SavedFile(path, member.site, source.data, member.rounds, run, noise))
        self.files += files
        return files

    def run(self):
        """Train in a run of peers, of which the last may join late."""
        noise = self.random.choice([0.0, 4.0, 4.0, 8.0, 8.0])
        sites = self.random.sample(SITES, self.random.randint(1, 3))
        members = [member for site in sites if (member := self.start(site, noise))]
        is_late = self.random.random() < 0.3
        self.train([members[:-1], members] if is_late else [members] * self.random.randint(1, 4), noise)

    def simulate(self):
        site = self.random.choice(SITES)
        self.visit(site)
        data = self.draw_dataset(site)
        path = self.save(ModelMetadata(data=data, provenance=record_simulation([data])))
        self.files.append(SavedFile(path, site, data, frozenset({Round(data, 0.0, is_simulated=True)})))

    def propose(self):
        """Train a scientist's fresh or earlier weights at the owners whose policies accept the proposal."""
        noise, file = self.random.choice([0.0, 4.0, 4.0, 8.0]), self.draw_file()
        sites = self.random.sample(SITES, self.random.randint(1, 3))
        proposal = proposals.proposal(next(self.numbers), rounds=2, steps=1, batch_size=SAMPLES, noise=noise)
        proposal = msgspec.structs.replace(proposal, owners=tuple(sites))
        facts = GraphSummary("ab" * 32, has_fresh_weights=file is None)
        members, notices = [], []
        for site in sites:
            self.visit(site)
            data, queue = self.draw_dataset(site), RequestQueue()
            try:
                request = proposals.request(POLICY, proposal, facts=facts, data=data, samples=SAMPLES, owner_id=site)
            except UsageError:
                request = None
            if request is None or request.decision.verdict == "denied":
                self.outcomes["proposal denied"] += 1
                continue
            queue.approve(queue.put(request, proposals.WEIGHTS).id, proposals.NOW)
            approved = ApprovedRun(queue, request.id, proposal, request.proposer, SAMPLES, now=lambda: proposals.NOW)
            notices.append(will_lack_epsilon(request))
            members.append(self.open_gate(site, data, f"run-{next(self.numbers)}", noise, approved=approved))
            members[-1].rounds = without_record(file.rounds) if file else frozenset()
        for member, notice, saved in zip(members, notices, self.train([members] * 2, noise), strict=True):
            self.visit(member.site)
            if noise and not notice and not read_model_metadata(saved.path).protection.epsilon:
                self.outcomes["no epsilon without notice"] += 1
            member.approved.release_final_model(2, proposals.SCIENTIST)

    def upload(self, file):
        self.visit(file.site)
        source = resolve_model_source(file.path, read_model_metadata(file.path))
        try:
            ReleaseGate(source).release_model("upload", dict.fromkeys(set(SITES) - {file.site}, ""))
        except BudgetError, UsageError:
            self.outcomes["upload refused"] += 1
            return False
        self.check_sent_weights(file.site, file.rounds)
        return True

    def average(self):
        by_site = [[file for file in self.files if file.site == site] for site in SITES]
        files = [file for own in by_site if own and self.upload(file := self.random.choice(own))]
        provenance, stated_rounds = Provenance(), set()
        for file in files:
            statement = GROUP.encrypt_provenance(read_model_metadata(file.path).origin, b"round")
            is_lost = self.random.random() < 0.1
            provenance |= GROUP.decrypt_provenance(b"" if is_lost else statement, b"round")
            stated_rounds |= without_record(file.rounds) if is_lost else file.rounds
        for file in files:
            self.visit(file.site)
            metadata = read_model_metadata(file.path)
            source = resolve_model_source(file.path, metadata)
            origin = provenance | metadata.origin if self.has_provenance else metadata.origin
            path = self.save(msgspec.structs.replace(describe_average(metadata, source, origin), network="lab"))
            save_model_source(path, source)
            self.files.append(SavedFile(path, file.site, file.data, file.rounds | stated_rounds))

    def back_up(self):
        for site in SITES:
            self.visit(site)
            self.most_entries[site] = max(self.most_entries[site], len(Ledger().releases))
            (self.folder / site / "ledger").mkdir(parents=True, exist_ok=True)
            shutil.copytree(self.folder / site / "ledger", self.folder / "backups" / site / f"{next(self.numbers):04}")

    def restore(self):
        """Restore an old ledger at one site, check it with `log --verify`, and possibly rebuild it."""
        self.back_up()
        site = self.random.choice(SITES)
        self.visit(site)
        shutil.rmtree(self.folder / site / "ledger")
        backups = self.folder / "backups" / site
        shutil.copytree(self.random.choice(sorted(backups.iterdir())), self.folder / site / "ledger")
        has_lost_entries = len(Ledger().releases) < self.most_entries[site]
        if is_verified():
            self.outcomes["lost entry accepted" if has_lost_entries else "ledger verified"] += 1
            return
        self.outcomes["lost entry found" if has_lost_entries else "false alarm"] += 1
        self.damaged_sites.add(site)
        if self.random.random() < 0.5:
            with redirect_stdout(io.StringIO()):
                rebuild()
            self.outcomes["ledger rebuilt" if is_verified() else "false alarm"] += 1
            self.most_entries[site] = 0
            shutil.rmtree(backups)  # later backups continue the rebuilt ledger

    def judge(self, file):
        self.visit(file.site)
        metadata, cost = read_model_metadata(file.path), true_epsilon(file.rounds, file.data)
        stated = metadata.protection.epsilon if metadata.protection else 0.0
        if 0 < stated < 0.999 * cost:
            return "too low"
        set_limit(file.data, Limit())
        is_refused = bool(model_refusal_reason(resolve_model_source(file.path, metadata), Ledger()))
        if math.isinf(cost):
            return "no guarantee" if is_refused else "passes the budget"
        if file.site in self.damaged_sites or not any(each.data == file.data for each in file.rounds):
            return "not too low"
        if not stated:
            return "needlessly withheld" if metadata.origin.is_complete else "withheld for unknown origin"
        exposes_other_dataset = any(each.data.startswith(file.site) and not each.noise for each in file.rounds)
        if is_refused and not exposes_other_dataset:
            return "needlessly refused"
        return "exact" if stated < 1.03 * cost else "above"


def is_verified():
    try:
        with redirect_stdout(io.StringIO()):
            log_command(verify=True)
    except typer.Exit:
        return False
    return True


def play(seed, *, has_provenance=True):
    """Play one sequence, and count its events and its files by outcome."""
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ), patch("os.fsync", ignore):
        history = History(seed, Path(folder), has_provenance)
        steps = [history.run] * 3 + [history.propose, history.average, history.simulate, history.restore]
        for _ in range(history.random.randint(4, 8)):
            if history.random.random() < 0.5:
                history.back_up()
            history.random.choice(steps)()
        return history.outcomes + Counter(map(history.judge, history.files))


if __name__ == "__main__":
    total = Counter()
    failed = {}
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        outcomes = play(seed, has_provenance="--without-provenance" not in sys.argv)
        total += outcomes
        if faults := FAULTS & outcomes.keys():
            failed[seed] = faults
    print(f"{dict(total.most_common())}\n{len(failed)} seeds failed: {list(failed.items())[:20]}")
    sys.exit(bool(failed))
