"""Fine-tune a language model with LoRA on the texts of three owners, first together and then separately.

pip install ".[transformers]"
python examples/own_model/language_model.py [MODEL]
"""

import copy
import sys
from importlib.metadata import files
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import p2pfl

torch.manual_seed(0)
name = sys.argv[1] if len(sys.argv) > 1 else "distilbert/distilgpt2"
tokenizer, pretrained = AutoTokenizer.from_pretrained(name), AutoModelForCausalLM.from_pretrained(name)
model = get_peft_model(pretrained, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
print(f"size of the adapters: {4 * model.get_nb_trainable_parameters()[0]} bytes")

guides = Path(__file__).resolve().parents[2] / "docs" / "guides"
texts = {
    "licenses": "".join(file.read_text(encoding="utf-8") for file in files("torch") if "LICENSE" in file.name),
    "python": "".join(topics.values()),
    "guides": "".join(page.read_text(encoding="utf-8") for page in sorted(guides.glob("*.md"))),
}
tokens = {owner: torch.tensor(tokenizer(text, verbose=False)["input_ids"][:6400]) for owner, text in texts.items()}
held_out = torch.cat([own[:256] for own in tokens.values()]).view(-1, 32)  # test set with text from every owner

for owners in (list(texts), *([owner] for owner in texts)):
    network = p2pfl.LocalNetwork(steps=10, batch_size=4, progress=True)
    for owner in owners:
        train, test = ({"input_ids": rows, "labels": rows} for rows in (tokens[owner][256:].view(-1, 32), held_out))
        network.add(owner, copy.deepcopy(model), train, test, optimizer=lambda ps: torch.optim.AdamW(ps, lr=3e-3))
    result = network.run(rounds=3)[owner]
    sent_bytes = result.history[-1].bytes_sent // max(1, len(owners) - 1)
    print(
        f"{', '.join(owners)}: perplexity {result.metrics['perplexity']:.1f}, {sent_bytes} bytes per neighbor and round"
    )
