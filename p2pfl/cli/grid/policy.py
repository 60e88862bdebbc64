"""Implements `p2pfl policy`, which creates, explains and tests access policies for datasets."""

from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import printable

app = CommandApp(
    help="Create, explain and test the policies that control what others may learn from your data.",
    epilog="Examples:\n\np2pfl policy explain\n\np2pfl policy new scans.toml --like research\n\n"
    "p2pfl policy test scans.toml ju43",
    no_args_is_help=True,
)

_Policy = Annotated[str, typer.Argument(help="Name of a policy preset, or path of a TOML file.", show_default=False)]
_PolicyOrAll = Annotated[
    str | None,
    typer.Argument(
        metavar="POLICY", help="Name of a policy preset, or path of a TOML file.", show_default="all presets"
    ),
]


@app.command(
    epilog="Examples:\n\np2pfl policy explain\n\np2pfl policy explain research\n\np2pfl policy explain scans.toml"
)
def explain(policy: _PolicyOrAll = None, json: options.Json = False) -> None:
    """Explain a policy in plain language: which requests it allows and how it protects samples."""
    import msgspec

    from p2pfl.grid.policy.explanations import explain_policy, find_preset, list_presets
    from p2pfl.grid.policy.policy import read_policy

    console = printing.console(json)
    if policy is None:
        presets = list_presets()
        if json:
            printing.print_json({"policies": [item._asdict() for item in presets]})
            return
        for item in presets:
            console.print(
                Text(f"{item.name}: {item.title}{' (recommended)' if item.recommended else ''}", style="bold")
            )
            console.print(Text(f"  {item.summary}"))
        console.print(Text(f"For details on a preset, run: {command_line('policy explain', presets[0].name)}"))
        return
    parsed_policy = read_policy(policy)
    sentences, preset = list(explain_policy(parsed_policy)), find_preset(policy)
    if json:
        printing.print_json({"policy": policy, "rules": msgspec.to_builtins(parsed_policy), "sentences": sentences})
        return
    if preset is not None:
        console.print(Text(preset.title, style="bold"))
        console.print(Text(preset.summary))
    for sentence in sentences:
        console.print(Text(f"- {printable(sentence)}"))


@app.command(epilog="Example:\n\np2pfl policy new scans.toml --like research")
def new(
    file: Annotated[Path, typer.Argument(help="File to write.")],
    like: Annotated[str, typer.Option(help="Preset to start from (see p2pfl policy explain).")] = "train-dp",
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
) -> None:
    """Create an editable policy file from a preset."""
    from p2pfl.grid.policy.policy import policy_text, read_policy

    text = policy_text(like)
    read_policy(like)
    if file.exists() and not force:
        raise UsageError(f"{file} already exists. Choose a different file name, or add --force to overwrite it.")
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}") from error
    console = printing.console(False)
    printing.print_line(
        console, f"wrote {file}. To see what this policy allows, run:\n  {command_line('policy explain', file)}"
    )


@app.command("test", epilog="Examples:\n\np2pfl policy test train-dp ju43\n\np2pfl policy test scans.toml ju43 --json")
def replay(
    policy: _Policy,
    request: Annotated[str, typer.Argument(help="ID of the request, or a unique prefix of it.", show_default=False)],
    json: options.Json = False,
) -> None:
    """Show how a policy would decide on a request today. Nothing is modified."""
    from datetime import UTC, datetime

    from p2pfl.grid.policy.policy import read_policy
    from p2pfl.grid.policy.queue import RequestQueue
    from p2pfl.grid.policy.review import decide_now

    parsed_policy, stored_request = read_policy(policy), RequestQueue().get(request)
    decision = decide_now(stored_request, parsed_policy, datetime.now(UTC))
    if json:
        result = {
            "request": stored_request.id,
            "policy": policy,
            "verdict": decision.verdict,
            "reasons": decision.reasons,
        }
        printing.print_json(result)
        return
    console = printing.console(json)
    verdict_texts = {
        "approved": "would be approved",
        "queued": "would wait for your decision",
        "denied": "would be denied",
    }
    console.print(Text(f"request {stored_request.id[:8]} {verdict_texts[decision.verdict]}", style="bold"))
    for reason in decision.reasons:
        printing.print_line(console, f"- {printable(reason)}")
